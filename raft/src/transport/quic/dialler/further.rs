//! The further connections of a data lane: one from each other endpoint, dialled once the peer has accepted the first.
//!
//! **Invariant:** a further connection carries messages only after the process that accepted the first has accepted it
//! too. Until then its messages wait in the outbox. If they are lost, the peer notices by the end of the first.
//!
//! On a narrow link, the connections crowd out each other's handshakes and pings, and each failure would start them all
//! again. After such a failure the lane has only its first connection, until that one shows that the link is wide.

use super::{CONNECT_TIMEOUT, Dialler};
use crate::{
    BootId,
    transport::quic::{
        hello::{self, CloseReason, HelloResponse, describe_error},
        writer,
    },
};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use quinn::Connection;
use std::{future::pending, net::SocketAddr, time::Duration};
use tokio::time::{sleep, timeout};

/// Bytes per second that show a wide link. One thread sends several times as much.
const WIDE_LINK_RATE: u64 = 16 << 20;

/// The end of a further connection.
struct Failure {
    reason: String,
    /// Whether the connection failed to join the lane, or its pings failed.
    suggests_narrow_link: bool,
}

impl Dialler {
    /// Runs the connections other than `connection`, which has the index `first` and whose HELLO got `response`.
    /// Returns when the lane has to be dialled again.
    pub(super) async fn run_further_connections(
        &self,
        connection: &Connection,
        first: usize,
        response: &HelloResponse,
    ) -> CloseReason {
        let outbox = &self.lane().outbox;
        let Some(generation) = response.joinable else {
            outbox.use_only(first);
            return pending().await;
        };

        if *self.narrow_link_to.lock() == Some(response.boot) {
            tracing::warn!(node = %self.link.node, "using one data connection to peer until its link carries more");
            outbox.use_only(first);
            wait_for_wide_link(connection).await;
            *self.narrow_link_to.lock() = None;
            return CloseReason::AddingConnections;
        }

        let remote = connection.remote_address();
        let mut connections = FuturesUnordered::new();
        for index in (0..outbox.placement().connections()).filter(|index| *index != first) {
            connections.push(self.run_further_connection(remote, index, (generation, response.boot)));
        }
        let Some(Failure { reason, suggests_narrow_link }) = connections.next().await else { return pending().await };
        *self.narrow_link_to.lock() = suggests_narrow_link.then_some(response.boot);
        CloseReason::FurtherConnectionFailed { reason }
    }

    /// Runs one connection from dialling to its end.
    async fn run_further_connection(&self, remote: SocketAddr, index: usize, first: (u64, BootId)) -> Failure {
        let handshake = timeout(CONNECT_TIMEOUT, self.handshake(remote, index)).await;
        let connection = match handshake.unwrap_or_else(|_| Err(format!("timed out connecting to {remote}"))) {
            Ok(connection) => connection,
            Err(reason) => return Failure { reason, suggests_narrow_link: true },
        };
        self.lane().join_outbound(&connection);

        let mut has_joined = false;
        let sending = async {
            if let Err(close) = self.join(&connection, first).await {
                return close;
            }
            has_joined = true;
            self.spawn_writer(connection.clone(), index);
            pending().await
        };
        let (reason, is_unanswered) = tokio::select! {
            biased;
            error = connection.closed() => (describe_error(&error), false),
            close = self.shared.revoked(&connection) => (close.to_string(), false),
            close = self.unanswered(&connection) => (close.to_string(), true),
            close = sending => (close.to_string(), false),
        };
        Failure { reason, suggests_narrow_link: is_unanswered || !has_joined }
    }

    /// Exchanges HELLO for a connection that joins the first, which the process `boot` accepted as `generation`.
    async fn join(&self, connection: &Connection, (generation, boot): (u64, BootId)) -> Result<(), CloseReason> {
        let (_hello_stream, mut response_stream) = self.send_hello(connection, Some(generation)).await?;
        let response = self.check_response(hello::read(&mut response_stream).await?)?;
        // The peer may have restarted meanwhile, even with a release that takes this for the lane's only connection.
        if (response.joinable, response.boot) != (Some(generation), boot) {
            return Err(CloseReason::LaneLost);
        }
        Ok(())
    }

    /// Writes the connection's messages on the runtime of its endpoint, until it is closed.
    fn spawn_writer(&self, connection: Connection, index: usize) {
        let shared = self.shared.clone();
        let link = self.link.clone();
        let lane = self.lane;
        let running_guard = self.further_writers.subscribe();
        let writing = async move {
            let lane = link.lane(lane);
            tokio::select! {
                biased;
                _ = connection.closed() => {}
                close = writer::run(&shared, lane, &connection, index) => close.close_connection(&connection),
            }
            drop(running_guard);
            Ok(())
        };
        self.endpoints[index].enter(|| self.shared.env.spawn_critical("peer writer", writing));
    }
}

/// Resolves once the connection has sent at [`WIDE_LINK_RATE`] for a second.
async fn wait_for_wide_link(connection: &Connection) {
    loop {
        let before = connection.stats().udp_tx.bytes;
        sleep(Duration::from_secs(1)).await;
        if connection.stats().udp_tx.bytes - before >= WIDE_LINK_RATE {
            return;
        }
    }
}
