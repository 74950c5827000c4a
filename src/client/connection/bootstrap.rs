//! The first connection of a client.

use super::{dial::dial_first_reachable, login, pool::ConnectionPool};
use crate::ConnectError;
use highwater_protocol::{Error, ErrorKind, clock};
use highwater_util::Backoff;
use std::time::Duration;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// Connects to one of the addresses. While none is reachable, retries until `wait` is over.
pub(crate) async fn connect(pool: &ConnectionPool, bootstrap: &[String], wait: Duration) -> Result<(), ConnectError> {
    let deadline = clock::now() + wait;
    let may_pass = |error: &ConnectError| Error::from(error.clone()).kind() == ErrorKind::Unreachable;
    let mut error = match connect_to_any(pool, bootstrap).await {
        Err(error) if may_pass(&error) && clock::now() < deadline => error,
        result => return result,
    };

    tracing::warn!(%error, ?wait, "waiting for the cluster");
    let retry = async {
        let mut backoff = RETRY_BACKOFF;
        loop {
            tokio::time::sleep(backoff.next_delay()).await;
            match connect_to_any(pool, bootstrap).await {
                Err(next) if may_pass(&next) => error = next,
                result => return result.inspect(|()| tracing::info!("connected to the cluster")),
            }
        }
    };
    tokio::time::timeout_at(deadline, retry).await.unwrap_or(Err(error))
}

/// Connects to the first node that responds.
async fn connect_to_any(pool: &ConnectionPool, bootstrap: &[String]) -> Result<(), ConnectError> {
    let dial = async |address: &String| match pool.bootstrap(address).await {
        Ok(_) => Ok(Ok(())),
        Err(error) => match login::login_rejection(&error) {
            // The other nodes would reject the login too.
            Some(rejection) => Ok(Err(ConnectError::login_rejected(rejection))),
            None => Err((address.clone(), error.to_string())),
        },
    };
    dial_first_reachable(bootstrap, dial).await.map_err(|attempts| ConnectError::Unreachable { attempts })?
}
