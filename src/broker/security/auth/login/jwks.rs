//! The cached keys of an OAuth provider, from a file or an HTTPS URL.
//!
//! **Invariants**
//! - The keys are loaded again when a login finds them too old, or its token names an unknown key; but at most once per
//!   [`LOAD_INTERVAL_MIN`], whatever clients send.
//! - A load is bounded in time and size, and continues if the login that started it is cancelled.
//! - If a load fails, the previous keys stay in use, and it is repeated as background work.

use super::jwt::{Jwt, KeySet};
use crate::{
    config::OAuth,
    runtime::{Background, Env, Work},
};
use highwater_protocol::{
    api::{Code, Refused},
    clock,
};
use parking_lot::Mutex;
use std::{error::Error, io::Read as _, path::Path, sync::Arc, time::Duration};
use tokio::{sync::watch, time::Instant};

/// Age at which the keys are loaded again, so that a withdrawn key stops working.
const KEYS_AGE_MAX: Duration = Duration::from_secs(300);
/// Minimum time between the starts of two loads. It is longer than [`LOAD_TIMEOUT`], so loads do not overlap.
const LOAD_INTERVAL_MIN: Duration = Duration::from_secs(10);
/// Timeout of a load.
const LOAD_TIMEOUT: Duration = Duration::from_secs(5);
/// Size limit of a key set, in bytes.
const KEY_SET_BYTES_MAX: usize = 1 << 20;

pub(super) type LoadError = Box<dyn Error + Send + Sync>;

/// The provider's keys, and their source.
pub(super) struct Jwks {
    env: Env,
    pub(super) config: OAuth,
    state: Mutex<State>,
    is_loading: watch::Sender<bool>,
    work: Mutex<Work>,
}

#[derive(Default)]
struct State {
    keys: Option<Arc<KeySet>>,
    loaded_at: Option<Instant>,
    attempted_at: Option<Instant>,
    has_failed: bool,
}

impl Jwks {
    /// Starts to load the keys, so that a problem is logged when the node starts.
    pub(super) fn start(env: &Env, config: &OAuth, background: &Background) -> Arc<Self> {
        let work = Mutex::new(background.work("load the keys of an OAuth provider"));
        let is_loading = watch::Sender::new(false);
        let jwks =
            Arc::new(Self { env: env.clone(), config: config.clone(), state: Mutex::default(), is_loading, work });
        jwks.load_if_due(&mut jwks.state.lock());
        jwks
    }

    /// Returns the keys to verify a token with. Fails with a retriable error if no load has succeeded yet, or if the
    /// token's key may be newer than the last load.
    pub(super) async fn keys_for(self: &Arc<Self>, jwt: &Jwt<'_>) -> Result<Arc<KeySet>, Refused> {
        {
            let mut state = self.state.lock();
            let known = state.keys.clone().filter(|keys| keys.has_key_for(jwt));
            let is_fresh = state.loaded_at.is_some_and(|at| clock::now() < at + KEYS_AGE_MAX);
            if known.is_none() || !is_fresh {
                self.load_if_due(&mut state);
            }
            match known {
                // While the provider is down, logins with a known key do not wait for it.
                Some(keys) if is_fresh || state.has_failed => return Ok(keys),
                None if state.keys.is_some() && !*self.is_loading.borrow() => {
                    let message = "the token's key is unknown, and the provider's keys were just loaded: try again";
                    return Err(Refused::new(Code::NotReady, message));
                }
                _ => {}
            }
        }

        let _ = self.is_loading.subscribe().wait_for(|is_loading| !is_loading).await;
        let keys = self.state.lock().keys.clone();
        keys.ok_or_else(|| {
            Refused::new(Code::NotReady, "this node has not loaded the OAuth provider's keys; see its log")
        })
    }

    /// Loads the keys again, however recent they are.
    pub(super) fn reload(self: &Arc<Self>) {
        let jwks = self.clone();
        self.env.spawn(async move {
            // A running load may have read the previous keys.
            let _ = jwks.is_loading.subscribe().wait_for(|is_loading| !is_loading).await;
            let mut state = jwks.state.lock();
            if !*jwks.is_loading.borrow() {
                *state = State { keys: state.keys.take(), ..State::default() };
                jwks.load_if_due(&mut state);
            }
        });
    }

    fn load_if_due(self: &Arc<Self>, state: &mut State) {
        let now = clock::now();
        if state.attempted_at.is_some_and(|at| now < at + LOAD_INTERVAL_MIN) {
            return;
        }
        state.attempted_at = Some(now);
        self.is_loading.send_replace(true);

        let jwks = self.clone();
        self.env.spawn(async move {
            let loaded = tokio::time::timeout(LOAD_TIMEOUT, jwks.load()).await;
            jwks.store(loaded.unwrap_or_else(|_| Err(format!("timed out after {} s", LOAD_TIMEOUT.as_secs()).into())));
            jwks.is_loading.send_replace(false);

            tokio::time::sleep_until(now + LOAD_INTERVAL_MIN).await;
            let mut state = jwks.state.lock();
            if state.has_failed {
                jwks.load_if_due(&mut state);
            }
        });
    }

    async fn load(&self) -> Result<KeySet, LoadError> {
        match self.config.jwks_file.clone() {
            Some(file) => self.env.compute(move || read_file(&file)).await,
            #[cfg(feature = "http")]
            None => Ok(KeySet::parse(&super::https::get(&self.env, &self.config, KEY_SET_BYTES_MAX).await?)?),
            #[cfg(not(feature = "http"))]
            None => Err("jwks_url needs the Cargo feature `http` of highwater".into()),
        }
    }

    fn store(&self, loaded: Result<KeySet, LoadError>) {
        let file = self.config.jwks_file.as_ref().map(|file| file.display().to_string());
        // A query may hold a secret.
        let source = file.as_deref().or_else(|| self.config.jwks_url.as_deref()?.split('?').next());

        self.work.lock().record(&loaded.as_ref().map_err(|error| format!("{}: {error}", source.unwrap_or_default())));

        let mut state = self.state.lock();
        let had_failed = std::mem::replace(&mut state.has_failed, loaded.is_err());
        match loaded {
            Ok(keys) => {
                if state.loaded_at.is_none() || state.keys.as_deref() != Some(&keys) {
                    tracing::info!(source, keys = keys.key_count(), "loaded the OAuth provider's keys");
                }
                state.keys = Some(Arc::new(keys));
                state.loaded_at = Some(clock::now());
            }
            Err(_) if had_failed => {}
            Err(error) => tracing::warn!(
                source,
                error = error.to_string(),
                has_previous_keys = state.keys.is_some(),
                "failed to load the OAuth provider's keys"
            ),
        }
    }
}

/// Describes each `jwks_file` that exists and cannot be loaded. A node starts without it, and keeps trying.
pub fn unusable_jwks_files(config: &OAuth) -> impl Iterator<Item = String> {
    let files = config.all().filter_map(|provider| provider.jwks_file.as_deref()).filter(|file| file.exists());
    files.filter_map(|file| {
        let error = read_file(file).err()?;
        Some(format!("jwks_file {} is unusable, so logins with its tokens would fail: {error}", file.display()))
    })
}

fn read_file(file: &Path) -> Result<KeySet, LoadError> {
    let mut json = Vec::new();
    std::fs::File::open(file)?.take(KEY_SET_BYTES_MAX as u64 + 1).read_to_end(&mut json)?;
    if json.len() > KEY_SET_BYTES_MAX {
        return Err(format!("the file is larger than {KEY_SET_BYTES_MAX} bytes").into());
    }
    Ok(KeySet::parse(&json)?)
}
