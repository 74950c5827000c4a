//! The identified connections of a node: which quotas apply to each, which of them share one, and what each uses.
//!
//! **Invariants**
//! - A rate's limiter outlives its connections until it has recovered, so reconnecting gains nothing.
//! - Memory grows with the open connections only: at most twice [`limits::IDLE_LIMITERS_MAX`] limiters are kept beyond
//!   twice those in use, however many client ids come and go.
//! - The lock is taken when connections open and close and when quotas change, never for a request.

#[cfg(test)]
mod tests;

use super::{
    limiter::Limiter,
    meter::{ClientMeter, Rate, Totals},
};
use crate::metrics::{Metrics, ReasonLabel};
use highwater_protocol::{
    api::{ClientUsage, ErrorCode, Refused},
    clock, construct, limits,
    types::{
        NodeId,
        security::{Principal, QuotaEntity, QuotaKind},
    },
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{sync::Notify, time::Instant};

/// Finds the quota of a kind that applies to a user and client id now: its entity and its limit.
pub(crate) type QuotaLookup = Box<dyn Fn(&Principal, &str, QuotaKind) -> Option<(QuotaEntity, u64)> + Send + Sync>;

/// Who is at the other end of a connection.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ClientIdentity {
    pub(crate) principal: Principal,
    pub(crate) client_id: String,
    /// The address without its port.
    pub(crate) host: String,
    pub(crate) protocol: &'static str,
    /// Whether no connection quota rejects the client, so that an operator can correct one that locks everybody out.
    pub(crate) is_always_admitted: bool,
}

/// Whether a connection counts against its client's connection quota, and in the list of clients.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Counting {
    Counted,
    /// The connection is routed for one that a gateway has counted.
    CountedAtGateway,
}

/// The connections that share a quota: those of a user, of a client id, or of both. A default entity gives each name a
/// quota of its own.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Sharers {
    user: Option<String>,
    client_id: Option<String>,
}

impl ClientIdentity {
    fn sharers(&self, by_user: bool, by_client_id: bool) -> Sharers {
        Sharers {
            user: by_user.then(|| self.principal.name().to_owned()),
            client_id: by_client_id.then(|| self.client_id.clone()),
        }
    }

    fn all_sharers(&self) -> [Sharers; 3] {
        [self.sharers(true, true), self.sharers(true, false), self.sharers(false, true)]
    }
}

/// The registry of a node's identified connections. Clones share the same state.
#[derive(Clone)]
pub(crate) struct ClientRegistry(Arc<Shared>);

struct Shared {
    metrics: Metrics,
    lookup: QuotaLookup,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    last_id: u64,
    connections: BTreeMap<u64, Entry>,
    connection_counts: BTreeMap<Sharers, u64>,
    limiters: Limiters,
}

struct Entry {
    identity: ClientIdentity,
    counting: Counting,
    meter: ClientMeter,
    opened_at: Instant,
    /// The totals at the last two samples, the older first.
    samples: [(Instant, Totals); 2],
    close_signal: Option<CloseSignal>,
}

#[derive(Default)]
struct Limiters {
    /// By sharers and [`Rate`].
    all: BTreeMap<(Sharers, usize), Arc<Limiter>>,
    /// The size of `all` after its last pruning.
    pruned_len: usize,
}

impl Limiters {
    fn get(&mut self, sharers: Sharers, rate: Rate, limit: u64) -> Arc<Limiter> {
        let limiter = self.all.entry((sharers, rate as usize)).or_insert_with(|| Arc::new(Limiter::new(limit)));
        limiter.set_rate(limit);
        limiter.clone()
    }

    /// Forgets the limiters without connections that have recovered, and those beyond the limit. A user's limiter is
    /// kept in preference, because clients choose their ids freely.
    fn prune(&mut self) {
        let mut spare = [limits::IDLE_LIMITERS_MAX / 2; 2];
        self.all.retain(|(sharers, _), limiter| {
            if Arc::strong_count(limiter) > 1 {
                return true;
            }
            let spare = &mut spare[usize::from(sharers.client_id.is_some())];
            let is_kept = *spare > 0 && !limiter.is_idle();
            *spare -= usize::from(is_kept);
            is_kept
        });
        self.pruned_len = self.all.len();
    }
}

/// A connection's entry in the node's list of clients, which is removed on drop.
pub struct ClientRegistration {
    registry: ClientRegistry,
    id: u64,
}

/// Tells a connection that an administrator has closed it. Clones share the signal, and one task waits for it.
#[derive(Clone, Default)]
pub struct CloseSignal(Arc<Notify>);

impl CloseSignal {
    /// Resolves, with the reason for the client, when the connection must be closed. Cancel safe.
    pub async fn raised(&self) -> &'static str {
        self.0.notified().await;
        "an administrator has closed the connection"
    }
}

impl ClientRegistration {
    /// Whether a quota limits the number of this client's connections.
    pub fn has_connection_quota(&self) -> bool {
        let state = self.registry.0.state.lock();
        let entry = state.connections.get(&self.id);
        entry.is_some_and(|entry| self.registry.find_quota(&entry.identity, QuotaKind::Connections).is_some())
    }

    /// Lets administrators close the connection, which must wait for `signal`.
    pub fn close_on(&self, signal: &CloseSignal) {
        if let Some(entry) = self.registry.0.state.lock().connections.get_mut(&self.id) {
            entry.close_signal = Some(signal.clone());
        }
    }
}

impl ClientRegistry {
    pub(crate) fn new(metrics: Metrics, lookup: QuotaLookup) -> Self {
        Self(Arc::new(Shared { metrics, lookup, state: Mutex::default() }))
    }

    #[cfg(test)]
    fn register(&self, identity: ClientIdentity) -> Result<(ClientRegistration, ClientMeter), Refused> {
        self.register_as(identity, Counting::Counted)
    }

    /// Adds a connection, unless that exceeds its client's connection quota.
    pub(crate) fn register_as(
        &self,
        mut identity: ClientIdentity,
        counting: Counting,
    ) -> Result<(ClientRegistration, ClientMeter), Refused> {
        let end = identity.client_id.floor_char_boundary(limits::QUOTA_CLIENT_ID_BYTES_MAX);
        identity.client_id = identity.client_id[..end].to_owned();

        // Quotas are looked up under the lock, so that no change falls between the lookup and the next `apply_quotas`.
        let state = &mut *self.0.state.lock();
        if counting == Counting::Counted
            && !identity.is_always_admitted
            && let Some((sharers, limit)) = self.find_quota(&identity, QuotaKind::Connections)
            && state.connection_counts.get(&sharers).copied().unwrap_or(0) >= limit
        {
            self.0.metrics.connections_rejected.get_or_create(&ReasonLabel { reason: "quota" }).inc();
            return Err(connection_quota_error(&sharers, limit));
        }

        let meter = ClientMeter::new(self.0.metrics.clone(), counting);
        self.assign_limiters(&identity, &meter, &mut state.limiters);
        if state.limiters.all.len() > 2 * state.limiters.pruned_len.max(limits::IDLE_LIMITERS_MAX) {
            state.limiters.prune();
        }
        if counting == Counting::Counted {
            for sharers in identity.all_sharers() {
                *state.connection_counts.entry(sharers).or_default() += 1;
            }
        }

        let opened_at = clock::now();
        let samples = [(opened_at, Totals::default()); 2];
        state.last_id += 1;
        let entry = Entry { identity, counting, meter: meter.clone(), opened_at, samples, close_signal: None };
        state.connections.insert(state.last_id, entry);
        Ok((ClientRegistration { registry: self.clone(), id: state.last_id }, meter))
    }

    /// Applies the current quotas to all open connections.
    pub(crate) fn apply_quotas(&self) {
        let state = &mut *self.0.state.lock();
        for entry in state.connections.values() {
            self.assign_limiters(&entry.identity, &entry.meter, &mut state.limiters);
        }
    }

    /// Starts a new interval for the rates in [`usage`](Self::usage), which cover this interval and the previous one.
    pub(crate) fn sample(&self) {
        let now = clock::now();
        let state = &mut *self.0.state.lock();
        for entry in state.connections.values_mut() {
            entry.samples = [entry.samples[1], (now, entry.meter.totals())];
        }
        state.limiters.prune();
    }

    /// Returns the recent usage of each client for which `is_selected` holds. Connections of one identity are added up.
    pub(crate) fn usage(&self, node: NodeId, is_selected: impl Fn(&ClientIdentity) -> bool) -> Vec<ClientUsage> {
        let now = clock::now();
        let state = self.0.state.lock();
        let mut clients: BTreeMap<&ClientIdentity, ClientUsage> = BTreeMap::new();
        for entry in state.connections.values().filter(|entry| is_selected(&entry.identity)) {
            let ClientIdentity { principal, client_id, host, protocol, .. } = &entry.identity;
            let usage = clients.entry(&entry.identity).or_insert_with(|| {
                construct!(ClientUsage {
                    node,
                    protocol: (*protocol).to_owned(),
                    user: principal.name().to_owned(),
                    client_id: client_id.clone(),
                    host: host.clone(),
                    ..ClientUsage::default()
                })
            });
            entry.add_to(usage, now);
        }
        clients.into_values().collect()
    }

    /// Signals the selected connections to close, and returns their number. A connection that a gateway has routed ends
    /// with the client's connection to that gateway.
    pub(crate) fn close(&self, is_selected: impl Fn(&ClientIdentity) -> bool) -> u64 {
        let state = self.0.state.lock();
        let selected =
            state.connections.values().filter(|it| it.counting == Counting::Counted && is_selected(&it.identity));
        let mut closed = 0;
        for signal in selected.filter_map(|entry| entry.close_signal.as_ref()) {
            signal.0.notify_one();
            closed += 1;
        }
        closed
    }

    fn find_quota(&self, identity: &ClientIdentity, kind: QuotaKind) -> Option<(Sharers, u64)> {
        let (entity, limit) = (self.0.lookup)(&identity.principal, &identity.client_id, kind)?;
        Some((identity.sharers(entity.user.is_some(), entity.client_id.is_some()), limit))
    }

    fn assign_limiters(&self, identity: &ClientIdentity, meter: &ClientMeter, limiters: &mut Limiters) {
        meter.set_limiters(Rate::ALL.map(|rate| {
            let (sharers, limit) = self.find_quota(identity, rate.kind())?;
            Some(limiters.get(sharers, rate, limit))
        }));
    }

    #[cfg(test)]
    fn entry_count(&self) -> usize {
        let state = self.0.state.lock();
        state.connections.len() + state.connection_counts.len() + state.limiters.all.len()
    }
}

impl Entry {
    fn add_to(&self, usage: &mut ClientUsage, now: Instant) {
        let (since, before) = self.samples[0];
        let totals = self.meter.totals();
        // The first requests of a new connection say little about its rates.
        let interval_ms = now.saturating_duration_since(since).max(Duration::from_secs(1)).as_millis();
        let per_second = |amount: u64| u64::try_from(u128::from(amount) * 1_000 / interval_ms).unwrap_or(u64::MAX);
        let recent = |rate: Rate| per_second(totals.used[rate as usize] - before.used[rate as usize]);

        if self.counting == Counting::Counted {
            usage.connections += 1;
        }
        usage.produce_bytes_per_s += recent(Rate::ProduceBytes);
        usage.fetch_bytes_per_s += recent(Rate::FetchBytes);
        usage.requests_per_s += recent(Rate::Requests);
        let throttled_percent = (per_second(totals.throttled_us - before.throttled_us) / 10_000).min(100);
        usage.throttled_percent = usage.throttled_percent.max(throttled_percent);
        usage.connected_s = usage.connected_s.max(now.saturating_duration_since(self.opened_at).as_secs());
    }
}

impl Drop for ClientRegistration {
    fn drop(&mut self) {
        let state = &mut *self.registry.0.state.lock();
        let Some(entry) = state.connections.remove(&self.id).filter(|entry| entry.counting == Counting::Counted) else {
            return;
        };
        for sharers in entry.identity.all_sharers() {
            match state.connection_counts.get_mut(&sharers) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(state.connection_counts.remove(&sharers)),
            }
        }
    }
}

fn connection_quota_error(sharers: &Sharers, limit: u64) -> Refused {
    let user = sharers.user.iter().map(|user| format!("user {user:?}"));
    let client_id = sharers.client_id.iter().map(|client_id| format!("client id {client_id:?}"));
    let owner = user.chain(client_id).collect::<Vec<_>>().join(" with ");
    let message = format!(
        "{owner} has reached its quota of {limit} connections to this node; close unused clients, or raise the quota \
         with `highwater quota set`"
    );
    Refused::with_error_code(ErrorCode::CONNECTION_QUOTA_EXCEEDED, message)
}
