//! Quotas and the list of connected clients.
//!
//! A gateway [registers](Broker::register_client) each connection, and [admits](ClientMeter::admit) each request before
//! it buffers it. Sessions and work queues throttle their reads by themselves.

use crate::{
    Broker,
    controller::Controller,
    metrics::Metrics,
    quota::{ClientIdentity, ClientMeter, ClientRegistration, ClientRegistry, Counting},
    security::auth::Rights,
};
use highwater_protocol::{
    api::{ClientList, CloseConnections, Code, ConnectionsClosed, ListClients, Refused},
    clock, construct, limits,
};
use std::{cmp::Reverse, net::SocketAddr, time::Duration};

/// The interval between samples of the connections' usage.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// Creates a node's registry of clients, which reads quotas from the controller's metadata.
pub(super) fn client_registry(controller: &Controller, metrics: &Metrics) -> ClientRegistry {
    let controller = controller.clone();
    ClientRegistry::new(
        metrics.clone(),
        Box::new(move |principal, client_id, kind| {
            let metadata = controller.metadata();
            metadata.security.quota_for(principal, client_id, kind).map(|(entity, limit)| (entity.clone(), limit))
        }),
    )
}

impl Broker {
    /// Lists this handle's caller as a connected client, until the result is dropped, and subjects the handle and its
    /// later clones to the caller's quotas.
    ///
    /// # Errors
    /// Fails if the client has as many connections as its quota allows.
    pub fn register_client(&mut self, protocol: &'static str) -> Result<ClientRegistration, Refused> {
        self.register(protocol, Counting::Counted)
    }

    /// Like [`register_client`](Self::register_client), for a native connection. One that a gateway has routed for its
    /// client is metered, but is not another connection of that client.
    pub fn register_native_client(&mut self) -> Result<ClientRegistration, Refused> {
        match self.caller().gateway {
            Some(protocol) => self.register(protocol.name(), Counting::CountedAtGateway),
            None => self.register_client("native"),
        }
    }

    fn register(&mut self, protocol: &'static str, counting: Counting) -> Result<ClientRegistration, Refused> {
        let caller = self.caller();
        let identity = ClientIdentity {
            principal: caller.principal(),
            client_id: caller.client.clone(),
            host: without_port(&caller.address),
            protocol,
            is_always_admitted: caller.rights == Rights::Superuser && caller.listener.is_some(),
        };
        let (registration, meter) = self.clients.register_as(identity, counting)?;
        self.meter = meter;
        Ok(registration)
    }

    /// Returns the handle that counts and throttles this connection's requests.
    pub fn meter(&self) -> &ClientMeter {
        &self.meter
    }

    /// Applies changes of quotas to the open connections, and samples their usage. Never returns.
    pub async fn monitor_clients(self) {
        let mut changes = self.controller.watch_metadata_version();
        let mut applied_version = None;
        let mut sample_at = clock::now() + SAMPLE_INTERVAL;
        loop {
            let version = Some(self.controller.metadata().security.version());
            if std::mem::replace(&mut applied_version, version) != version {
                self.clients.apply_quotas();
            }

            // The controller, which this handle keeps alive, owns the sender.
            if tokio::time::timeout_at(sample_at, changes.changed()).await.is_err() {
                self.clients.sample();
                sample_at = clock::now() + SAMPLE_INTERVAL;
            }
        }
    }

    pub(super) fn list_clients(&self, request: &ListClients) -> ClientList {
        let mut clients = self.clients.usage(self.node(), |client| {
            request.user.as_ref().is_none_or(|user| user == client.principal.name())
                && request.client_id.as_ref().is_none_or(|client_id| *client_id == client.client_id)
        });

        let omitted = clients.len().saturating_sub(limits::LISTED_CLIENTS_MAX);
        if omitted > 0 {
            clients.sort_by_key(|client| Reverse(client.produce_bytes_per_s + client.fetch_bytes_per_s));
            clients.truncate(limits::LISTED_CLIENTS_MAX);
        }
        ClientList { clients, omitted: omitted as u64 }
    }

    /// Makes the gateways close the selected connections. Those of the nodes' own processes are never selected.
    pub(super) fn close_connections(&self, request: &CloseConnections) -> Result<ConnectionsClosed, Refused> {
        if *request == CloseConnections::default() {
            let message = "no connections are selected; name a user, a client id, a host or a protocol";
            return Err(Refused::new(Code::BadRequest, message));
        }

        let matches = |wanted: &Option<String>, actual: &str| wanted.as_deref().is_none_or(|wanted| wanted == actual);
        let connections = self.clients.close(|client| {
            !client.principal.is_system()
                && matches(&request.user, client.principal.name())
                && matches(&request.client_id, &client.client_id)
                && matches(&request.host, &client.host)
                && matches(&request.protocol, client.protocol)
        });
        Ok(construct!(ConnectionsClosed { connections }))
    }
}

/// Removes the port from a caller's address, which may be followed by the node that routes the connection.
fn without_port(address: &str) -> String {
    let (socket, route) = address.split_at(address.find(' ').unwrap_or(address.len()));
    match socket.parse::<SocketAddr>() {
        Ok(socket) => format!("{}{route}", socket.ip().to_canonical()),
        Err(_) => address.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::without_port;

    #[test]
    fn port_is_removed_from_addresses_of_all_forms() {
        let addresses = ["10.0.0.7:5000", "[::ffff:10.0.0.7]:5000 via node 2", "[::1]:9", "this process"];
        assert_eq!(addresses.map(without_port), ["10.0.0.7", "10.0.0.7 via node 2", "::1", "this process"]);
    }
}
