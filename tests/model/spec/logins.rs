//! Passwords, tokens and access keys, and the connections that have logged in (`operations/authentication.md`).
//!
//! They belong to guests: users without rights, whose changes leave the other steps of a script alone.

use super::{
    Model,
    access::{Caller, Operation},
    logic::{Answer, Reason, Truth, Window},
    quotas::Connection,
    record::Protocol,
};
use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

pub const GUESTS: [&str; 2] = ["carol", "dave"];
/// The number of wrong passwords for one name from one address above which correct ones are rejected too.
pub const GUESSES_MAX: usize = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Proof {
    Password,
    Token,
    /// An access key, whose id is the name of its user.
    Key,
    Certificate,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credential {
    pub user: String,
    pub proof: Proof,
    pub secret: String,
    pub expiry_ms: Option<u64>,
}

#[derive(Clone, Debug)]
pub enum UserChange {
    Add(Credential),
    /// Removes a token, or whichever password or key the user has.
    Revoke(Credential),
    SetDisabled(String, bool),
    Delete(String),
}

#[derive(Clone, Debug)]
pub struct Login {
    pub connection: Connection,
    pub credential: Credential,
    /// The number of wrong secrets that the client has just tried.
    pub guesses: usize,
}

#[derive(Clone, Debug, Default)]
pub struct Accounts {
    pub credentials: Vec<Credential>,
    disabled: BTreeSet<String>,
}

/// What a list of users says about one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Account {
    pub is_disabled: bool,
    pub has_password: bool,
    pub tokens: u64,
    pub keys: u64,
}

impl Credential {
    /// Whether a user cannot have both.
    fn conflicts_with(&self, other: &Self) -> bool {
        self == other || (self.user == other.user && self.proof == other.proof && self.proof != Proof::Token)
    }
}

impl Accounts {
    /// Returns the accounts after a change, or `None` if it is invalid.
    fn changed(mut self, change: &UserChange) -> Option<Self> {
        match change {
            UserChange::Add(new) => {
                let replaced = self.credentials.extract_if(.., |old| old.conflicts_with(new)).count();
                if new.proof == Proof::Key && replaced > 0 {
                    return None;
                }
                self.credentials.push(new.clone());
            }
            UserChange::Revoke(revoked) => self.credentials.retain(|old| !old.conflicts_with(revoked)),
            UserChange::SetDisabled(user, true) => drop(self.disabled.insert(user.clone())),
            UserChange::SetDisabled(user, false) => drop(self.disabled.remove(user)),
            // A disabled user stays disabled.
            UserChange::Delete(user) => self.credentials.retain(|old| old.user != *user),
        }
        Some(self)
    }

    fn describe(&self, user: &str, counts: impl Fn(&Credential) -> bool) -> Account {
        let own = || self.credentials.iter().filter(|credential| credential.user == user && counts(credential));
        let [passwords, tokens, keys] = [Proof::Password, Proof::Token, Proof::Key]
            .map(|proof| own().filter(|credential| credential.proof == proof).count() as u64);
        Account { is_disabled: self.disabled.contains(user), has_password: passwords > 0, tokens, keys }
    }
}

impl Model {
    /// The changes of a request are applied in order, completely or not at all.
    pub fn alter_users(&mut self, caller: Caller, changes: &[UserChange], answer: &Answer) -> Result<()> {
        let changed = changes.iter().try_fold(self.accounts.clone(), Accounts::changed);
        let is_missing = match (caller.via, changes) {
            (Protocol::Kafka, [UserChange::Revoke(old)]) => !self.accounts.describe(&old.user, |_| true).has_password,
            (Protocol::Http, [UserChange::Delete(user)]) => {
                self.accounts.describe(user, |credential| !self.has_expired(credential).is_possible())
                    == Account::default()
            }
            _ => false,
        };

        let objections = self
            .on_cluster(caller, Operation::Alter)
            .add(Reason::Invalid, changed.is_none())
            .add(Reason::NotFound, Truth::maybe_if(is_missing));
        if let (Some(()), Some(changed)) = (objections.judge(answer)?, changed) {
            self.accounts = changed;
        }
        Ok(())
    }

    /// An expired token may stay listed. Kafka's clients see only passwords.
    pub fn list_users(&self, caller: Caller, answer: &Answer<BTreeMap<String, Account>>) -> Result<()> {
        let Some(listed) = self.on_cluster(caller, Operation::Describe).judge(answer)? else { return Ok(()) };
        for user in GUESTS {
            let got = listed.get(user).copied().unwrap_or_default();
            let least = self.accounts.describe(user, |credential| !self.has_expired(credential).is_possible());
            let most = self.accounts.describe(user, |_| true);
            let expected = match caller.via {
                Protocol::Kafka => Account { has_password: most.has_password, ..got },
                _ => Account { tokens: got.tokens.clamp(least.tokens, most.tokens), ..most },
            };
            ensure!(got == expected, "{user} is {expected:?}");
        }
        Ok(())
    }

    fn has_expired(&self, credential: &Credential) -> Truth {
        credential.expiry_ms.map_or(Truth::No, |ms| Window::at(ms).is_before(self.now))
    }

    /// Whether a credential proves its user. A connection stays open exactly as long as its credential does.
    pub fn is_valid(&self, credential: &Credential) -> Truth {
        let exists = credential.proof == Proof::Certificate || self.accounts.credentials.contains(credential);
        !self.has_expired(credential) & exists & !self.accounts.disabled.contains(&credential.user)
    }

    /// Judges a login at a node that has the connections `open`. Wrong tokens are not limited.
    pub fn log_in(&self, login: &Login, open: &[Connection], is_admitted: bool) -> Result<()> {
        let is_valid = self.is_valid(&login.credential);
        let is_throttled =
            login.guesses > GUESSES_MAX && matches!(login.credential.proof, Proof::Password | Proof::Key);
        let has_room = self.has_room_for(&login.connection, open);
        ensure!(
            (is_valid & !is_throttled & has_room).allows(is_admitted),
            "the login is valid: {is_valid:?}, throttled: {is_throttled}, and within its quota: {has_room}"
        );
        Ok(())
    }

    /// A connection can replace its token with another one of the same user.
    pub fn replace_token(&self, old: &Credential, new: &Credential, is_accepted: bool) -> Result<()> {
        let expected = (self.is_valid(old) | Truth::Maybe) & self.is_valid(new) & (old.user == new.user);
        ensure!(expected.allows(is_accepted), "the new token must be accepted: {expected:?}");
        Ok(())
    }
}
