//! The rate limit on wrong passwords.
//!
//! **Invariants**
//! - Failures at one address never affect another address, so nobody can lock a user out from elsewhere.
//! - An address over its limit still admits the users that have logged in from it.
//! - Memory is bounded: when a table is full, the entry that would expire first is dropped.

use ring::digest::{Context, SHA256};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};
use tokio::time::Instant;

/// The limit for one user name at one address.
const USER_RATE: Rate = Rate { burst: 20, interval: Duration::from_secs(6) };
/// The limit for one address.
const ADDRESS_RATE: Rate = Rate { burst: 100, interval: Duration::from_millis(600) };
/// Time for which a successful login exempts its user from the limit of its address.
const TRUST_DURATION: Duration = Duration::from_secs(7 * 24 * 3_600);
/// Most entries of each table.
const ENTRIES_MAX: usize = 10_000;

/// `burst` failures at once, then one per `interval`.
struct Rate {
    burst: u32,
    interval: Duration,
}

/// The origin of a login, as hashes of fixed size.
#[derive(Clone, Copy)]
pub(super) struct Origin {
    address: u128,
    user_at_address: u128,
}

impl Origin {
    pub(super) fn new(ip: Option<IpAddr>, user: &str) -> Self {
        // One machine can use all addresses of an IPv6 /64.
        let address = match ip.map(|ip| ip.to_canonical()) {
            None => 0,
            Some(IpAddr::V4(ip)) => ip.to_ipv6_mapped().to_bits(),
            Some(IpAddr::V6(ip)) => ip.to_bits() | u128::from(u64::MAX),
        };

        let mut hash = Context::new(&SHA256);
        hash.update(&address.to_be_bytes());
        hash.update(user.as_bytes());
        let user_at_address = hash.finish().as_ref()[..16].iter().fold(0, |key, byte| (key << 8) | u128::from(*byte));
        Self { address, user_at_address }
    }
}

/// Recent failures and successes.
#[derive(Default)]
pub(super) struct Throttle {
    /// When the failures of each address will have been forgiven.
    addresses: Deadlines,
    /// When the failures of each user at an address will have been forgiven.
    users: Deadlines,
    trusted: Deadlines,
}

impl Throttle {
    /// Whether a password from this origin may be checked now.
    pub(super) fn admits(&self, origin: Origin, now: Instant) -> bool {
        let is_trusted = self.trusted.get(origin.user_at_address, now) > now;
        !self.users.exceeds(origin.user_at_address, &USER_RATE, now)
            && (is_trusted || !self.addresses.exceeds(origin.address, &ADDRESS_RATE, now))
    }

    /// Whether the origin is over any limit. Unlike [`admits`](Self::admits), this reveals nothing about its user.
    pub(super) fn is_over_limit(&self, origin: Origin, now: Instant) -> bool {
        self.users.exceeds(origin.user_at_address, &USER_RATE, now)
            || self.addresses.exceeds(origin.address, &ADDRESS_RATE, now)
    }

    pub(super) fn record_failure(&mut self, origin: Origin, now: Instant) {
        self.users.charge(origin.user_at_address, &USER_RATE, now);
        self.addresses.charge(origin.address, &ADDRESS_RATE, now);
    }

    pub(super) fn record_success(&mut self, origin: Origin, now: Instant) {
        self.trusted.set(origin.user_at_address, now + TRUST_DURATION);
    }
}

/// A bounded map from keys to times.
#[derive(Default)]
struct Deadlines {
    by_key: BTreeMap<u128, Instant>,
    by_time: BTreeSet<(Instant, u128)>,
}

impl Deadlines {
    /// Returns the key's time, or `now` if that is later.
    fn get(&self, key: u128, now: Instant) -> Instant {
        self.by_key.get(&key).map_or(now, |time| now.max(*time))
    }

    fn set(&mut self, key: u128, time: Instant) {
        if let Some(previous) = self.by_key.insert(key, time) {
            self.by_time.remove(&(previous, key));
        } else if self.by_key.len() > ENTRIES_MAX
            && let Some((_, first)) = self.by_time.pop_first()
        {
            self.by_key.remove(&first);
        }
        self.by_time.insert((time, key));
    }

    fn exceeds(&self, key: u128, rate: &Rate, now: Instant) -> bool {
        self.get(key, now) > now + rate.interval * (rate.burst - 1)
    }

    fn charge(&mut self, key: u128, rate: &Rate, now: Instant) {
        if !self.exceeds(key, rate, now) {
            self.set(key, self.get(key, now) + rate.interval);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_protocol::clock;

    fn origin(ip: &str, user: &str) -> Origin {
        Origin::new(Some(ip.parse().unwrap()), user)
    }

    /// Fails while the throttle admits the origin, and returns how often.
    fn fail_until_throttled(throttle: &mut Throttle, origin: impl Fn(u32) -> Origin, now: Instant) -> u32 {
        let mut failures = 0;
        while throttle.admits(origin(failures), now) {
            throttle.record_failure(origin(failures), now);
            failures += 1;
        }
        failures
    }

    #[tokio::test(start_paused = true)]
    async fn guessing_one_password_throttles_only_that_user_at_that_address() {
        let mut throttle = Throttle::default();
        let now = clock::now();
        assert_eq!(fail_until_throttled(&mut throttle, |_| origin("10.0.0.1", "ada"), now), 20);
        assert!(throttle.admits(origin("10.0.0.2", "ada"), now) && throttle.admits(origin("10.0.0.1", "bob"), now));

        let later = now + Duration::from_secs(60);
        assert_eq!(fail_until_throttled(&mut throttle, |_| origin("::ffff:10.0.0.1", "ada"), later), 10);
    }

    #[tokio::test(start_paused = true)]
    async fn guessing_many_names_throttles_the_network_except_for_users_that_logged_in_from_it() {
        let mut throttle = Throttle::default();
        let now = clock::now();
        throttle.record_success(origin("fd00::1", "ada"), now);
        let guess = |n: u32| origin(&format!("fd00::{n}"), &n.to_string());
        assert_eq!(fail_until_throttled(&mut throttle, guess, now), 100);

        assert!(throttle.admits(origin("fd00::1", "ada"), now) && throttle.admits(origin("fd00:1::1", "bob"), now));
        assert!(throttle.is_over_limit(origin("fd00::1", "ada"), now));
    }

    #[tokio::test(start_paused = true)]
    async fn failures_from_many_addresses_take_bounded_memory_and_do_not_release_a_throttled_one() {
        let mut throttle = Throttle::default();
        let now = clock::now();
        fail_until_throttled(&mut throttle, |_| origin("10.0.0.1", "ada"), now);
        for ip in 0..12_000_u32 {
            throttle.record_failure(Origin::new(Some(ip.to_be_bytes().into()), "ada"), now);
        }

        assert_eq!([throttle.users.by_key.len(), throttle.addresses.by_time.len()], [ENTRIES_MAX; 2]);
        assert!(!throttle.admits(origin("10.0.0.1", "ada"), now));
    }
}
