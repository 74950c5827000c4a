//! The further connections of a data lane: one from each other endpoint, dialled once the peer has accepted the first.
//!
//! **Invariant:** a further connection carries messages only after the process that accepted the first has accepted it
//! too. Until then its messages wait in the outbox. If they are lost, the peer notices by the end of the first.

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
use std::{future::pending, net::SocketAddr};
use tokio::time::timeout;

impl Dialler {
    /// Runs the connections other than `first`, whose HELLO got `response`, until one of them fails.
    pub(super) async fn run_further_connections(
        &self,
        remote: SocketAddr,
        first: usize,
        response: &HelloResponse,
    ) -> CloseReason {
        let outbox = &self.lane().outbox;
        let Some(generation) = response.joinable else {
            outbox.use_only(first);
            return pending().await;
        };

        let mut connections = FuturesUnordered::new();
        for index in (0..outbox.placement().connections()).filter(|index| *index != first) {
            connections.push(self.run_further_connection(remote, index, (generation, response.boot)));
        }
        match connections.next().await {
            Some(reason) => CloseReason::FurtherConnectionFailed { reason },
            None => pending().await,
        }
    }

    /// Runs one connection from dialling to its end, and returns why it ended.
    async fn run_further_connection(&self, remote: SocketAddr, index: usize, first: (u64, BootId)) -> String {
        let connection = match timeout(CONNECT_TIMEOUT, self.handshake(remote, index)).await {
            Ok(Ok(connection)) => connection,
            Ok(Err(reason)) => return reason,
            Err(_) => return format!("timed out connecting to {remote}"),
        };
        self.lane().join_outbound(&connection);

        let sending = async {
            if let Err(close) = self.join(&connection, first).await {
                return close;
            }
            self.spawn_writer(connection.clone(), index);
            pending().await
        };
        let close = tokio::select! {
            biased;
            error = connection.closed() => return describe_error(&error),
            close = self.shared.revoked(&connection) => close,
            close = self.unanswered(&connection) => close,
            close = sending => close,
        };
        close.to_string()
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
