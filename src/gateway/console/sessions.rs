//! Bounded tables of what a console keeps between requests: the sessions of browsers, and the clients of logins.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use highwater_broker::security::auth::Caller;
use ring::{
    digest::{SHA256, digest},
    rand::{SecureRandom as _, SystemRandom},
};
use std::{collections::HashMap, time::Duration};
use tokio::{sync::watch, time::Instant};

const SESSIONS_MAX: usize = 1_024;
/// Keeps one user from ending the sessions of all others.
const SESSIONS_PER_USER_MAX: usize = 32;
const SESSION_IDLE_TIMEOUT: Duration = Duration::from_secs(30 * 60);
const SESSION_LIFETIME: Duration = Duration::from_secs(12 * 60 * 60);
const CLIENTS_MAX: usize = 128;
/// An unused client is closed after this time, since it counts against its user's connection quota.
const CLIENT_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns 256 random bits as text.
pub(super) fn new_secret() -> String {
    let mut bytes = [0; 32];
    SystemRandom::new().fill(&mut bytes).expect("the operating system provides random bytes");
    URL_SAFE_NO_PAD.encode(bytes)
}

/// A browser's login.
#[derive(Clone)]
pub(super) struct Session {
    pub(super) caller: Caller,
    pub(super) csrf_token: String,
    is_revoked: watch::Receiver<bool>,
    started: Instant,
    used: Instant,
}

impl Session {
    fn has_expired(&self, now: Instant) -> bool {
        *self.is_revoked.borrow() || now >= self.used + SESSION_IDLE_TIMEOUT || now >= self.started + SESSION_LIFETIME
    }
}

/// The sessions, by the hashes of their ids.
#[derive(Default)]
pub(super) struct Sessions(HashMap<Vec<u8>, Session>);

fn hash(id: &str) -> Vec<u8> {
    digest(&SHA256, id.as_bytes()).as_ref().to_vec()
}

impl Sessions {
    /// Starts a session, and returns its id. At a limit, the session that was used least recently ends.
    pub(super) fn start(&mut self, caller: Caller, is_revoked: watch::Receiver<bool>, now: Instant) -> String {
        self.0.retain(|_, session| !session.has_expired(now));
        let principal = caller.principal();
        self.make_room(SESSIONS_PER_USER_MAX, |session| session.caller.principal() == principal);
        self.make_room(SESSIONS_MAX, |_| true);

        let id = new_secret();
        self.0.insert(hash(&id), Session { caller, csrf_token: new_secret(), is_revoked, started: now, used: now });
        id
    }

    fn make_room(&mut self, limit: usize, counts: impl Fn(&Session) -> bool) {
        let counted: Vec<_> = self.0.iter().filter(|(_, session)| counts(session)).collect();
        let oldest = counted.iter().min_by_key(|(_, session)| session.used).map(|(key, _)| (*key).clone());
        if let Some(key) = oldest.filter(|_| counted.len() >= limit) {
            self.0.remove(&key);
        }
    }

    /// Finds a session. Only the user's own activity postpones its idle timeout.
    pub(super) fn find(&mut self, id: &str, is_activity: bool, now: Instant) -> Option<Session> {
        let session = self.0.get_mut(&hash(id)).filter(|session| !session.has_expired(now))?;
        if is_activity {
            session.used = now;
        }
        Some(session.clone())
    }

    pub(super) fn end(&mut self, id: &str) {
        self.0.remove(&hash(id));
    }
}

/// A client for each combination of login and host, so that a request need not connect to the nodes first.
pub(super) struct Clients<T>(Vec<(Caller, Instant, T)>);

impl<T: Clone> Clients<T> {
    pub(super) fn new() -> Self {
        Self(Vec::new())
    }

    pub(super) fn get_or_create(&mut self, caller: &Caller, now: Instant, create: impl FnOnce() -> T) -> T {
        let is_same = |other: &Caller| other.login == caller.login && other.host() == caller.host();
        let client = match self.0.iter().position(|(other, ..)| is_same(other)) {
            Some(index) => self.0.remove(index).2,
            None => create(),
        };

        if self.0.len() >= CLIENTS_MAX {
            self.0.remove(0);
        }
        self.0.push((caller.clone(), now, client.clone()));
        client
    }

    pub(super) fn close_idle(&mut self, now: Instant) {
        self.0.retain(|(_, used, _)| now < *used + CLIENT_IDLE_TIMEOUT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn console_session_ends_when_idle_despite_live_updates_and_at_its_lifetime_despite_activity() {
        let start = highwater_protocol::clock::now();
        let mut sessions = Sessions::default();
        let idle = sessions.start(Caller::without_rights(), watch::channel(false).1, start);
        let active = sessions.start(Caller::without_rights(), watch::channel(false).1, start);

        for minutes in (10..=800).step_by(10) {
            let now = start + Duration::from_secs(minutes * 60);
            assert_eq!(sessions.find(&idle, false, now).is_some(), minutes < 30);
            assert_eq!(sessions.find(&active, true, now).is_some(), minutes < 720);
        }
    }

    #[test]
    fn console_sessions_of_one_user_are_limited() {
        let start = highwater_protocol::clock::now();
        let mut sessions = Sessions::default();
        let at = |second| start + Duration::from_secs(second);
        let ids: Vec<_> = (0..40)
            .map(|second| sessions.start(Caller::without_rights(), watch::channel(false).1, at(second)))
            .collect();

        let open: Vec<_> = ids.iter().map(|id| sessions.find(id, false, at(40)).is_some()).collect();
        assert_eq!(open, [vec![false; 8], vec![true; SESSIONS_PER_USER_MAX]].concat());
    }
}
