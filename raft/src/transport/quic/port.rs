//! The task that serves one UDP port: it accepts connections, starts diallers, and closes the port's endpoints.

use super::{NetworkState, StartError, acceptor, config::QuicProfile, dialler, hello::CloseReason, link::PeerLink};
use crate::{
    env::{PlacedEndpoint, Socket, supervisor::TaskResult},
    transport::Lane,
};
use futures_util::{
    FutureExt as _,
    future::{join_all, select_all},
};
use quinn::{ServerConfig, VarInt};
use std::{sync::Arc, time::Duration};
use tokio::{
    runtime::Handle,
    sync::{mpsc, watch},
    time::timeout,
};

/// The task for the control port, or for the port of the data and bulk lanes.
pub(super) struct PortTask {
    pub(super) shared: Arc<NetworkState>,
    pub(super) profile: Arc<QuicProfile>,
    pub(super) is_control: bool,
    pub(super) stop: watch::Receiver<bool>,
    /// A guard that is dropped when the endpoints are closed.
    pub(super) _running_guard: mpsc::Sender<()>,
}

impl PortTask {
    pub(super) fn task_name(&self) -> &'static str {
        if self.is_control { "endpoint for control messages" } else { "endpoint for data" }
    }

    fn server_config(&self) -> Result<ServerConfig, StartError> {
        let address = if self.is_control { self.shared.options.control_address } else { self.shared.options.address };
        self.profile.server_config(&self.shared.credentials(), address)
    }

    pub(super) fn listen(&self, socket: Socket, runtimes: &[Handle]) -> Result<Arc<[PlacedEndpoint]>, StartError> {
        let address = if self.is_control { self.shared.options.control_address } else { self.shared.options.address };
        let config = self.profile.endpoint_config()?;
        let endpoints = self.shared.env.endpoint_group(config, self.server_config()?, socket, runtimes);
        endpoints.map(Arc::from).map_err(|error| StartError::Bind { address, error })
    }

    /// Runs the endpoints until told to stop. If one ends earlier the node fails, since it could no longer reach its
    /// peers.
    pub(super) async fn run(
        self,
        endpoints: Arc<[PlacedEndpoint]>,
        mut links: mpsc::UnboundedReceiver<Arc<PeerLink>>,
    ) -> TaskResult {
        let env = &self.shared.env;
        let mut stop = self.stop.clone();
        let mut credentials = self.shared.credentials.subscribe();
        let mut acceptors = Vec::new();
        for endpoint in endpoints.iter() {
            acceptors.push(acceptor::run(self.shared.clone(), endpoint.clone(), self.is_control).boxed());
        }
        let mut accepting = select_all(acceptors);
        let lanes: &[Lane] = if self.is_control { &[Lane::Control] } else { &[Lane::Data, Lane::Bulk] };

        let result = loop {
            let link = tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => break Ok(()),
                Ok(()) = credentials.changed() => {
                    credentials.borrow_and_update();
                    match self.server_config() {
                        Ok(server) => {
                            endpoints.iter().for_each(|endpoint| endpoint.quic.set_server_config(Some(server.clone())));
                        }
                        Err(error) => tracing::error!(%error, "failed to apply new certificates to incoming connections"),
                    }
                    continue;
                }
                Some(link) = links.recv() => link,
                _ = &mut accepting => break Err("UDP socket error".to_owned()),
            };
            let home = self.shared.placement.first_connection(link.node) % endpoints.len();
            for lane in lanes {
                let (shared, profile) = (self.shared.clone(), self.profile.clone());
                let dialler = dialler::run(shared, (endpoints.clone(), home), profile, link.clone(), *lane);
                endpoints[home].enter(|| env.spawn_critical("peer dialler", dialler.map(Ok)));
            }
        };

        self.shared.links.load().values().for_each(|link| link.stop());
        let mut closing = Vec::new();
        for endpoint in endpoints.iter() {
            endpoint.quic.close(VarInt::from_u32(0), CloseReason::Shutdown.to_string().as_bytes());
            closing.push(endpoint.quic.wait_idle());
        }
        let _ = timeout(Duration::from_secs(1), join_all(closing)).await;
        result
    }
}
