//! Messages about connected clients, and the throttled time that responses report.

use super::Message;
use crate::types::NodeId;
use serde::{Deserialize, Serialize};

/// Lowest feature level at which a node knows [`CloseConnections`].
pub(super) const CLOSE_CONNECTIONS_SINCE: u32 = 4;

/// Requests the clients that are connected to the responding node.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ListClients {
    /// Selects the clients of one user; `ANONYMOUS` for those without a login.
    #[serde(rename = "u", default)]
    pub user: Option<String>,
    /// Selects the clients with this client id.
    #[serde(rename = "c", default)]
    pub client_id: Option<String>,
}

/// Response to [`ListClients`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ClientList {
    /// The selected clients. If they are too many for one response, those that transfer the most bytes.
    #[serde(rename = "c", default)]
    pub clients: Vec<ClientUsage>,
    /// Number of selected clients that were left out.
    #[serde(rename = "o", default)]
    pub omitted: u64,
}

/// The connections to one node that have the same protocol, user, client id and host. Rates are averages over the last
/// 5 to 10 seconds.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClientUsage {
    /// Id of the node.
    #[serde(rename = "n", default)]
    pub node: NodeId,
    /// Name of the protocol, such as `native` or `kafka`.
    #[serde(rename = "p", default)]
    pub protocol: String,
    /// Name of the user; `ANONYMOUS` without a login.
    #[serde(rename = "u", default)]
    pub user: String,
    /// The name that the client reports for itself. It is arbitrary text.
    #[serde(rename = "c", default)]
    pub client_id: String,
    /// IP address of the client, or a note that it runs in a node's process.
    #[serde(rename = "h", default)]
    pub host: String,
    /// Number of connections.
    #[serde(rename = "k", default)]
    pub connections: u64,
    /// Age of the oldest connection, in seconds.
    #[serde(rename = "a", default)]
    pub connected_s: u64,
    /// Bytes produced per second.
    #[serde(rename = "w", default)]
    pub produce_bytes_per_s: u64,
    /// Bytes of records received per second.
    #[serde(rename = "r", default)]
    pub fetch_bytes_per_s: u64,
    /// Requests per second.
    #[serde(rename = "q", default)]
    pub requests_per_s: u64,
    /// Share of the time for which a quota held the most throttled connection, in percent.
    #[serde(rename = "t", default)]
    pub throttled_percent: u64,
}

/// Makes the responding node close the connections that match all given fields. At least one must be given.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CloseConnections {
    /// Selects the clients of one user; `ANONYMOUS` for those without a login.
    #[serde(rename = "u", default)]
    pub user: Option<String>,
    /// Selects the clients with this client id.
    #[serde(rename = "c", default)]
    pub client_id: Option<String>,
    /// Selects the clients on this host, as [`ClientUsage`] names it.
    #[serde(rename = "h", default)]
    pub host: Option<String>,
    /// Selects the clients of this protocol.
    #[serde(rename = "p", default)]
    pub protocol: Option<String>,
}

/// Response to [`CloseConnections`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ConnectionsClosed {
    /// Number of connections that are being closed.
    #[serde(rename = "k", default)]
    pub connections: u64,
}

impl Message {
    /// Returns the throttled time that this message reports, in milliseconds.
    pub fn throttled_ms(&self) -> u32 {
        match self {
            Self::Produced(response) => response.throttled_ms,
            Self::Fetched(response) => response.throttled_ms,
            Self::Acquired(response) => response.throttled_ms,
            Self::Delivery(delivery) => delivery.throttled_ms,
            _ => 0,
        }
    }

    /// Returns the field in which this message reports throttled time, if it has one.
    pub fn throttled_ms_mut(&mut self) -> Option<&mut u32> {
        match self {
            Self::Produced(response) => Some(&mut response.throttled_ms),
            Self::Fetched(response) => Some(&mut response.throttled_ms),
            Self::Acquired(response) => Some(&mut response.throttled_ms),
            Self::Delivery(delivery) => Some(&mut delivery.throttled_ms),
            _ => None,
        }
    }
}
