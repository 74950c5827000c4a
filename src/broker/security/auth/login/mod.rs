//! Logins, for every protocol: SASL exchanges, HTTP credentials, signatures and client certificates become a
//! [`Caller`].
//!
//! **Invariants**
//! - Every failure has the same error and takes the same time, whether or not its user exists.
//! - Passwords are checked only within the limits of `throttle`, and hashed off the arbiters, a few at a time.
//! - Mechanisms that send a secret are offered only on encrypted connections.
//! - Every login is audited, without its secret.
//!
//! Not here: the messages of the mechanisms (`sasl`), and the stored users (`controller`).

mod access_key;
mod exchange;
#[cfg(feature = "http")]
mod https;
mod jwks;
pub mod jwt;
#[cfg(test)]
mod tests;
mod throttle;

pub use exchange::{Exchange, Step};
pub use jwks::unusable_jwks_files;

use super::{Audit, Caller, Login, Proof, Security};
use crate::{
    config::Config,
    runtime::{Background, Env},
};
use highwater_protocol::{
    api::{Code, ErrorCode, Refused},
    clock,
    sasl::{Failure, Mechanism, scram, token},
    types::security::{Host, ScramCredential, ScramMechanism, UserName},
};
use jwks::Jwks;
use jwt::{Claims, Jwt, KeySet};
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use throttle::{Origin, Throttle};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};

/// Size limit of a message from a client that has not logged in, in bytes.
pub const LOGIN_BYTES_MAX: usize = 64 << 10;
/// Time in which a client must complete its login.
pub const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Time from the start of a failed check to its response. It hides how far the check got.
const FAILURE_DELAY: Duration = Duration::from_millis(100);
/// The same for a client that is over its limit of failures.
const THROTTLED_DELAY: Duration = Duration::from_secs(1);
/// Most passwords that a node hashes at a time.
const HASHES_MAX: usize = 2;

/// Whether a connection protects the secrets that are sent over it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Channel {
    /// The connection uses TLS.
    Encrypted,
    /// Others may read the connection.
    Plaintext,
}

/// The state that all logins of a node share.
pub struct Logins {
    env: Env,
    cluster: String,
    audit: Audit,
    /// The keys of each OAuth provider.
    providers: Vec<Arc<Jwks>>,
    throttle: Mutex<Throttle>,
    hash_slots: Arc<Semaphore>,
    /// Signals each request to reload the node's credential files.
    pub(crate) reloads: tokio::sync::watch::Sender<()>,
}

impl Logins {
    /// Creates the state, and starts to load the keys of the OAuth providers.
    pub fn new(env: &Env, config: &Config, audit: Audit, background: &Background) -> Arc<Self> {
        Arc::new(Self {
            env: env.clone(),
            cluster: config.cluster.name.clone(),
            audit,
            providers: config.oauth.all().map(|provider| Jwks::start(env, provider, background)).collect(),
            throttle: Mutex::default(),
            hash_slots: Arc::new(Semaphore::new(HASHES_MAX)),
            reloads: Default::default(),
        })
    }

    pub(crate) fn reload(&self) {
        self.providers.iter().for_each(Jwks::reload);
        self.reloads.send_replace(());
    }
}

/// Verifies the credentials of clients.
///
/// A failure has the code [`ErrorCode::LOGIN_FAILED`], or a retriable one if the credentials could not be checked.
#[derive(Clone)]
pub struct Authenticator {
    logins: Arc<Logins>,
    security: Arc<SecuritySource>,
}

type SecuritySource = dyn Fn() -> Result<Arc<Security>, Refused> + Send + Sync;

/// One check of credentials.
struct Attempt<'a> {
    caller: &'a Caller,
    mechanism: &'static str,
    started: Instant,
}

/// The reason why an attempt did not succeed.
enum Rejection {
    /// The credentials are wrong. `user` is the user that they claim, if it exists.
    Invalid { user: Option<UserName>, failure: Failure },
    /// The client is over its limit of failures.
    Throttled { user: Option<UserName> },
    /// The credentials cannot be checked now.
    Unavailable(Refused),
}

impl From<Failure> for Rejection {
    fn from(failure: Failure) -> Self {
        Self::Invalid { user: None, failure }
    }
}

impl From<Refused> for Rejection {
    fn from(error: Refused) -> Self {
        Self::Unavailable(error)
    }
}

/// The user of a login by password or access key, with the credential to check: a decoy if there is none.
struct Account<C = ScramCredential> {
    origin: Origin,
    credential: C,
    /// The result of a correct password; absent for a decoy.
    login: Option<Login>,
}

impl<C> Account<C> {
    fn user(&self) -> Option<UserName> {
        self.login.as_ref().map(|login| login.user.clone())
    }
}

impl Authenticator {
    /// Creates an authenticator that gets the current users from `security`.
    pub fn new(
        logins: Arc<Logins>,
        security: impl Fn() -> Result<Arc<Security>, Refused> + Send + Sync + 'static,
    ) -> Self {
        Self { logins, security: Arc::new(security) }
    }

    /// Makes the name in the caller's certificate its user, if that is a client certificate of this cluster.
    pub fn identify(&self, caller: Caller) -> Caller {
        let previous = caller.login.clone();
        let caller = self.with_certificate_user(caller);
        if caller.login != previous {
            self.logins.audit.login(&caller, "certificate", None);
        }
        caller
    }

    /// Like [`identify`](Self::identify), without an entry in the audit log.
    pub fn with_certificate_user(&self, caller: Caller) -> Caller {
        let name = caller.certificate.as_deref().and_then(|name| name.strip_prefix(&self.logins.cluster));
        let Some(user) = name.and_then(|name| name.strip_prefix("/client/")?.parse().ok()) else { return caller };
        Caller { login: Some(Login::new(user, Proof::Certificate, None)), ..caller }
    }

    /// Returns the mechanisms that a connection may use.
    pub fn mechanisms(&self, channel: Channel) -> &'static [Mechanism] {
        match channel {
            Channel::Encrypted => Mechanism::ALL,
            Channel::Plaintext => &[Mechanism::ScramSha256, Mechanism::ScramSha512],
        }
    }

    /// Starts a SASL exchange. If the caller has logged in before, the exchange must prove the same user.
    ///
    /// # Errors
    /// Fails if the mechanism is not among [`mechanisms`](Self::mechanisms).
    pub fn start(&self, mechanism: &str, channel: Channel, caller: &Caller) -> Result<Exchange, Refused> {
        let offered = self.mechanisms(channel);
        let message = match Mechanism::from_name(mechanism) {
            Some(known) if offered.contains(&known) => return Ok(Exchange::new(self.clone(), known, caller.clone())),
            Some(known) => format!("{} requires TLS; connect with TLS, or use SCRAM", known.name()),
            None => {
                let names: Vec<_> = offered.iter().map(|mechanism| mechanism.name()).collect();
                format!("unsupported SASL mechanism; use one of {}", names.join(", "))
            }
        };

        self.logins.audit.login_failed(caller, "none", None, &message);
        Err(Refused::new(Code::Unsupported, message))
    }

    /// Logs in with a password, or with a token or a JWT in its place. For a token, `user` is its user or `token`; for
    /// a JWT it is ignored.
    pub async fn login_with_password(
        &self,
        caller: &Caller,
        mechanism: &'static str,
        user: &str,
        password: &str,
    ) -> Result<Caller, Refused> {
        let attempt = Attempt { caller, mechanism, started: clock::now() };
        let result = match token::id_of(password) {
            Some(_) => self.verify_bearer(password, Some(user).filter(|user| *user != "token")).await,
            None if self.is_jwt(password) => self.verify_bearer(password, None).await,
            None => self.verify_password(caller, user, password).await,
        };
        self.conclude(attempt, result).await
    }

    /// Like [`login_with_password`](Self::login_with_password), but returns `None` for a wrong password.
    async fn login_or_ignore_password(
        &self,
        caller: &Caller,
        user: &str,
        password: &str,
    ) -> Result<Option<Caller>, Refused> {
        let mechanism = Mechanism::Plain.name();
        let issuer = self.is_jwt(password).then(|| Jwt::parse(password).ok()?.claimed_issuer()).flatten();
        let is_own_jwt = issuer.is_some() && self.logins.providers.iter().any(|it| it.config.issuer == issuer);
        if token::id_of(password).is_some() || is_own_jwt {
            return self.login_with_password(caller, mechanism, user, password).await.map(Some);
        }
        // Failures are not counted, since they would throttle the clients that have their new passwords. A client that
        // could guess a password now could also change it.
        let Account { credential, login: Some(login), .. } = self.find_account(caller, user, ScramMechanism::ALL)?
        else {
            return Ok(None);
        };
        let attempt = Attempt { caller, mechanism, started: clock::now() };
        match self.password_matches(self.hash_slot().await?, credential, password).await {
            true => self.conclude(attempt, Ok(login)).await.map(Some),
            false => Ok(None),
        }
    }

    /// Waits for one of the places that limit how many passwords are hashed at once.
    async fn hash_slot(&self) -> Result<OwnedSemaphorePermit, Refused> {
        let slot = tokio::time::timeout(LOGIN_TIMEOUT, self.logins.hash_slots.clone().acquire_owned()).await;
        slot.ok()
            .and_then(Result::ok)
            .ok_or_else(|| Refused::new(Code::Overloaded, "too many logins are in progress; try again"))
    }

    async fn password_matches(&self, slot: OwnedSemaphorePermit, credential: ScramCredential, password: &str) -> bool {
        let password = password.to_owned();
        self.logins.env.compute(move || (scram::password_matches(&credential, password.as_bytes()), slot)).await.0
    }

    fn is_jwt(&self, text: &str) -> bool {
        !self.logins.providers.is_empty() && text.len() <= LOGIN_BYTES_MAX && Jwt::parse(text).is_ok()
    }

    /// Logs in with a token or a JWT.
    pub async fn login_with_token(
        &self,
        caller: &Caller,
        mechanism: &'static str,
        token: &str,
    ) -> Result<Caller, Refused> {
        let attempt = Attempt { caller, mechanism, started: clock::now() };
        self.conclude(attempt, self.verify_bearer(token, None).await).await
    }

    /// Returns the time until the caller's login expires, if it does.
    pub fn lifetime(&self, caller: &Caller) -> Option<Duration> {
        let expires_at_ms = caller.login.as_ref()?.expires_at_ms?;
        Some(Duration::from_millis(expires_at_ms.saturating_sub(self.logins.env.now_ms()).max(1)))
    }

    /// Finds the first credential that a user has among `mechanisms`.
    fn find_account(&self, caller: &Caller, name: &str, mechanisms: &[ScramMechanism]) -> Result<Account, Refused> {
        let security = (self.security)()?;
        let origin = origin_of(caller, name);
        // Made for every user, so that the time of the response reveals nothing.
        let decoy = scram::decoy_credential(mechanisms[0], security.decoy_key(), name);

        let found = name.parse().ok().and_then(|user: UserName| {
            let (credential, version) = mechanisms.iter().find_map(|it| security.credential(&user, *it))?;
            let proof = Proof::Password { mechanism: credential.mechanism, version };
            Some((credential.clone(), Some(Login::new(user, proof, None))))
        });
        let (credential, login) = found.unwrap_or((decoy, None));
        Ok(Account { origin, credential, login })
    }

    async fn verify_password(&self, caller: &Caller, user: &str, password: &str) -> Result<Login, Rejection> {
        let account = self.find_account(caller, user, ScramMechanism::ALL)?;
        self.check_throttle(&account)?;

        let slot = self.hash_slot().await?;
        // The attempts ahead of this one may have reached the limit.
        self.check_throttle(&account)?;

        let matches = self.password_matches(slot, account.credential.clone(), password).await;
        self.record_password(account, if matches { Ok(()) } else { Err(Failure::WRONG_PASSWORD) })
    }

    fn check_throttle<C>(&self, account: &Account<C>) -> Result<(), Rejection> {
        let is_admitted = self.logins.throttle.lock().admits(account.origin, clock::now());
        if is_admitted { Ok(()) } else { Err(Rejection::Throttled { user: account.user() }) }
    }

    /// Counts the result of checking a password.
    fn record_password<C>(&self, account: Account<C>, result: Result<(), Failure>) -> Result<Login, Rejection> {
        let now = clock::now();
        let user = account.user();
        let mut throttle = self.logins.throttle.lock();
        let failure = match (account.login, result) {
            (Some(login), Ok(())) => {
                throttle.record_success(account.origin, now);
                return Ok(login);
            }
            (Some(_), Err(failure)) => failure,
            (None, _) => Failure("the user is unknown or disabled, or has no password for this mechanism"),
        };

        let is_over_limit = throttle.is_over_limit(account.origin, now);
        throttle.record_failure(account.origin, now);
        Err(if is_over_limit { Rejection::Throttled { user } } else { Rejection::Invalid { user, failure } })
    }

    /// Verifies a token or a JWT, which must be that of `identity` if the client named one. These cannot be guessed, so
    /// they are not throttled.
    async fn verify_bearer(&self, text: &str, identity: Option<&str>) -> Result<Login, Rejection> {
        let login = if let Some(id) = token::id_of(text) {
            // A new token may not have reached this node yet, and a failure would be delayed anyway.
            if (self.security)()?.token(id).is_none() {
                tokio::time::sleep(FAILURE_DELAY * 9 / 10).await;
            }
            let security = (self.security)()?;
            let stored = security.token(id).filter(|stored| token::matches(text, &stored.hash));
            let stored = stored.ok_or(Failure("the token is unknown or revoked, or its user is disabled"))?;
            Login::new(stored.user.clone(), Proof::Token(id), stored.expires_at_ms)
        } else {
            self.verify_jwt(text).await?
        };

        let failure = if login.expires_at_ms.is_some_and(|at_ms| at_ms <= self.logins.env.now_ms()) {
            Failure("the token has expired")
        } else if (self.security)()?.is_disabled(&login.user) {
            Failure("the user is disabled")
        } else if identity.is_some_and(|identity| identity != login.user.as_str()) {
            Failure::OTHER_IDENTITY
        } else {
            return Ok(login);
        };
        Err(Rejection::Invalid { user: Some(login.user), failure })
    }

    async fn verify_jwt(&self, text: &str) -> Result<Login, Rejection> {
        if text.len() > LOGIN_BYTES_MAX {
            return Err(Failure("the token is too large").into());
        }
        let jwt = Jwt::parse(text)?;
        let mut rejection = Rejection::from(match self.logins.providers.is_empty() {
            true => Failure("this node accepts no JWTs: its config has no [oauth]"),
            false => Failure("wrong issuer"),
        });

        let issuer = jwt.claimed_issuer();
        for provider in self.logins.providers.iter().filter(|provider| provider.config.issuer == issuer) {
            let keys = provider.keys_for(&jwt).await;
            let verify = |keys: Arc<KeySet>| Ok(jwt.verify(&keys, &provider.config, self.logins.env.now_ms())?);
            match keys.map_err(Rejection::from).and_then(verify) {
                Ok(Claims { user, groups, expires_at_ms }) => {
                    return Ok(Login { groups, ..Login::new(user, Proof::External, Some(expires_at_ms)) });
                }
                Err(_) if matches!(rejection, Rejection::Unavailable(_)) => {}
                Err(other) => rejection = other,
            }
        }
        Err(rejection)
    }

    /// Audits an attempt, and delays its failure.
    async fn conclude(&self, attempt: Attempt<'_>, result: Result<Login, Rejection>) -> Result<Caller, Refused> {
        let Attempt { caller, mechanism, started } = attempt;
        let previous = caller.login.as_ref().filter(|previous| previous.proof != Proof::Certificate);
        let (user, reason, delay, error) = match result {
            Ok(login) if previous.is_some_and(|previous| previous.user != login.user) => {
                (Some(login.user), "a connection cannot change its user", FAILURE_DELAY, login_failed())
            }
            // The requests in flight, and the routed connections, have the rights of the previous groups.
            Ok(login) if previous.is_some_and(|previous| previous.groups != login.groups) => {
                return Err(Refused::new(Code::NotReady, "the groups of the token have changed: connect again"));
            }
            Ok(login) => {
                let token = match &login.proof {
                    Proof::Token(id) => Some(id.to_string()),
                    Proof::AccessKey { id, .. } => Some(id.to_string()),
                    _ => None,
                };
                let caller = Caller { login: Some(login), ..caller.clone() };
                self.logins.audit.login(&caller, mechanism, token.as_deref());
                return Ok(caller);
            }
            Err(Rejection::Invalid { user, failure }) => (user, failure.0, FAILURE_DELAY, login_failed()),
            Err(Rejection::Throttled { user }) => {
                let message = "too many failed logins from this address; check the credentials, and retry in a minute";
                let error = Refused::with_error_code(ErrorCode::LOGIN_THROTTLED, message);
                (user, "too many failed logins", THROTTLED_DELAY, error)
            }
            Err(Rejection::Unavailable(error)) => return Err(error),
        };

        self.logins.audit.login_failed(caller, mechanism, user.as_ref().map(UserName::as_str), reason);
        tokio::time::sleep_until(started + delay).await;
        Err(error)
    }
}

fn origin_of(caller: &Caller, name: &str) -> Origin {
    Origin::new(if let Host::Address(ip) = caller.host() { Some(ip) } else { None }, name)
}

fn login_failed() -> Refused {
    Refused::with_error_code(ErrorCode::LOGIN_FAILED, "login failed: invalid credentials")
}
