//! The HELLO exchange that opens a connection, and the reasons for closing one.
//!
//! A message is `length u32 │ MessagePack map with one-letter names`; unknown fields are skipped.
//!
//! The dialler is the node that opens the connection and sends HELLO; the acceptor responds. A start is one opening of
//! a data directory, and a boot id is the random id of one run of a node's process.

use super::{BOOTS_MAX, Boots, Lineages, lineage};
use crate::{BootId, DirectoryId, NodeId, transport::Lane};
use quinn::{Connection, ConnectionError, RecvStream, SendStream, VarInt};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// The version of the protocol between nodes.
pub(super) const VERSION: u16 = 1;
const HELLO_BYTES_MAX: usize = 4096;
// Two numbers of up to nine bytes for each boot; 900 bytes are for names and addresses.
const _: () = assert!(BOOTS_MAX * 18 + lineage::ENCODED_BYTES_MAX + 900 <= HELLO_BYTES_MAX);
/// Maximum nesting of maps and lists in a message.
const NESTING_DEPTH_MAX: usize = 32;
/// QUIC close code of [`CloseReason::DuplicateNode`]: two processes run with the same node id.
const DUPLICATE_NODE_CLOSE_CODE: u32 = 10;
/// QUIC close code of [`CloseReason::OlderCopy`]: a node runs on an older copy of its data directory.
const STALE_DATA_DIR_CLOSE_CODE: u32 = 11;

/// The dialler's first message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Hello {
    #[serde(rename = "v")]
    pub(super) version: u16,
    #[serde(rename = "c")]
    pub(super) cluster: String,
    /// The cluster's id; `None` until the node has learned it.
    #[serde(rename = "i", default)]
    pub(super) cluster_id: Option<[u8; 16]>,
    #[serde(rename = "n")]
    pub(super) node: NodeId,
    #[serde(rename = "b")]
    pub(super) boot: BootId,
    /// The kind of traffic that the connection carries: 0 control, 1 data, 2 bulk.
    #[serde(rename = "l")]
    pub(super) lane: u8,
    /// The dialler's address for data and bulk connections, for an acceptor that does not have it in its list of peers.
    #[serde(rename = "a")]
    pub(super) address: String,
    #[serde(rename = "k")]
    pub(super) control_address: String,
    /// The id of the dialler's data directory, and the number of times it was opened.
    #[serde(rename = "d", default, skip_serializing_if = "Option::is_none")]
    pub(super) directory: Option<(DirectoryId, u64)>,
    /// The boot ids of the last starts of the dialler's data directory.
    #[serde(rename = "s", default, skip_serializing_if = "Boots::is_empty")]
    pub(super) boots: Boots,
    /// The starts of other nodes' data directories that the dialler knows.
    #[serde(rename = "w", default, skip_serializing_if = "Lineages::is_empty")]
    pub(super) lineages: Lineages,
    /// Whether the dialler has the acceptor's address only from a config file or a HELLO, and not from its cluster.
    #[serde(rename = "u", default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_address_unconfirmed: bool,
    /// For a further data connection: the [`HelloResponse::joinable`] of the first, which it joins.
    #[serde(rename = "j", default, skip_serializing_if = "Option::is_none")]
    pub(super) joins: Option<u64>,
}

/// The acceptor's response to a `Hello` that it admits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HelloResponse {
    #[serde(rename = "v")]
    pub(super) version: u16,
    #[serde(rename = "i", default)]
    pub(super) cluster_id: Option<[u8; 16]>,
    #[serde(rename = "n")]
    pub(super) node: NodeId,
    #[serde(rename = "b")]
    pub(super) boot: BootId,
    /// The generation of this data connection, if further ones may join it. Releases up to 0.1.3 and nodes with one
    /// endpoint send none.
    #[serde(rename = "j", default, skip_serializing_if = "Option::is_none")]
    pub(super) joinable: Option<u64>,
}

pub(super) fn lane_number(lane: Lane) -> u8 {
    match lane {
        Lane::Control => 0,
        Lane::Data => 1,
        Lane::Bulk => 2,
    }
}

pub(super) fn lane_from_number(number: u8) -> Option<Lane> {
    Lane::ALL.into_iter().find(|lane| lane_number(*lane) == number)
}

/// Why a connection is closed. Each reason has a code that goes over the wire; codes are never reused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum CloseReason {
    #[error("node is shutting down or has removed this peer")]
    Shutdown,
    #[error("peer protocol version mismatch: this node uses {ours}, the peer {theirs}; upgrade one release at a time")]
    VersionMismatch { ours: u16, theirs: u16 },
    #[error("cluster name mismatch: expected \"{ours}\", HELLO has \"{theirs}\"; check cluster.name")]
    ClusterNameMismatch { ours: String, theirs: String },
    #[error("cluster id mismatch: one node's data directory belongs to another cluster with the same name")]
    ClusterIdMismatch,
    #[error(
        "node id mismatch: HELLO has node {claimed}, the certificate node {certified}; check node.id and the node's \
         certificate"
    )]
    NodeIdMismatch { claimed: NodeId, certified: NodeId },
    #[error("connection from own node id {node}: two nodes have the same id, or an address in the node list is wrong")]
    OwnNodeId { node: NodeId },
    #[error("this port does not serve the {lane} lane: the peer and control addresses are swapped")]
    WrongPort { lane: Lane },
    #[error("replaced by a newer connection")]
    Replaced,
    #[error("peer suspected by the failure detector")]
    Suspected,
    #[error("no response to pings from {address}")]
    Unanswered { address: String },
    #[error("protocol error: {reason}")]
    Protocol { reason: &'static str },
    #[error(
        "duplicate node id: node {node} is running at {existing} and at {duplicate}; stop one of them, or give it a new \
         node.id, a matching certificate and an empty data directory"
    )]
    DuplicateNode { node: NodeId, existing: String, duplicate: String },
    #[error(
        "node {node} runs on an older copy of its data directory, made before the node's startup #{known_start}, \
         and lacks the writes acknowledged since; see its log for recovery steps"
    )]
    OlderCopy { node: NodeId, known_start: u64 },
    #[error(
        "node {node} runs on a different copy of its data directory than its peer has seen; see the log of node {node}"
    )]
    DivergedCopy { node: NodeId },
    #[error(
        "these two nodes have seen different copies of the data directory of node {node}, so the cluster may have \
         two histories, each with acknowledged records; stop all nodes, back up each data directory, and choose one \
         history: see \"Restoring from backups\" in docs/operations/troubleshooting.md"
    )]
    DivergedHistories { node: NodeId },
    #[error("the lane has lost another of its connections")]
    LaneLost,
    #[error("a further data connection failed: {reason}")]
    FurtherConnectionFailed { reason: String },
    #[error("the link is no longer narrow; reconnecting with several data connections")]
    AddingConnections,
}

impl CloseReason {
    fn code(&self) -> VarInt {
        VarInt::from_u32(match self {
            CloseReason::Shutdown => 0,
            CloseReason::VersionMismatch { .. } => 1,
            CloseReason::ClusterNameMismatch { .. } => 2,
            CloseReason::ClusterIdMismatch => 3,
            CloseReason::NodeIdMismatch { .. } => 4,
            CloseReason::OwnNodeId { .. } => 5,
            CloseReason::WrongPort { .. } => 6,
            CloseReason::Replaced => 7,
            CloseReason::Suspected => 8,
            CloseReason::Protocol { .. } => 9,
            CloseReason::DuplicateNode { .. } => DUPLICATE_NODE_CLOSE_CODE,
            CloseReason::OlderCopy { .. } => STALE_DATA_DIR_CLOSE_CODE,
            CloseReason::DivergedCopy { .. } => 12,
            CloseReason::DivergedHistories { .. } => 13,
            CloseReason::Unanswered { .. } => 14,
            CloseReason::LaneLost => 15,
            CloseReason::FurtherConnectionFailed { .. } => 16,
            CloseReason::AddingConnections => 17,
        })
    }

    pub(super) fn close_connection(&self, connection: &Connection) {
        connection.close(self.code(), self.to_string().as_bytes());
    }
}

/// Describes a lost connection for an operator, with the peer's reason if it gave one.
pub(super) fn describe_error(error: &ConnectionError) -> String {
    use crate::transport::tls::extract_reason;
    match error {
        ConnectionError::ApplicationClosed(close) => {
            format!("connection rejected or closed by peer: {}", String::from_utf8_lossy(&close.reason))
        }
        ConnectionError::ConnectionClosed(close) if !close.reason.is_empty() => {
            format!("rejected by peer: {}", extract_reason(&String::from_utf8_lossy(&close.reason)))
        }
        ConnectionError::TransportError(error) => extract_reason(&error.reason).to_owned(),
        ConnectionError::TimedOut => "connection timed out".into(),
        other => other.to_string(),
    }
}

/// Checks whether the peer closed the connection because the peer knows a later start of this node's data directory.
pub(super) fn is_stale_data_dir_error(error: &ConnectionError) -> bool {
    matches!(error, ConnectionError::ApplicationClosed(close) if close.error_code == VarInt::from_u32(STALE_DATA_DIR_CLOSE_CODE))
}

/// Checks whether the peer closed the connection because it is connected to another process with this node's id.
pub(super) fn is_duplicate_node(error: &ConnectionError) -> bool {
    matches!(error, ConnectionError::ApplicationClosed(close) if close.error_code == VarInt::from_u32(DUPLICATE_NODE_CLOSE_CODE))
}

pub(super) async fn write<T: Serialize>(stream: &mut SendStream, message: &T) -> Result<(), CloseReason> {
    let hello_failed = CloseReason::Protocol { reason: "HELLO exchange failed" };
    let bytes = encode(message).ok_or(hello_failed.clone())?;
    stream.write_all(&bytes).await.map_err(|_| hello_failed)
}

fn encode<T: Serialize>(message: &T) -> Option<Vec<u8>> {
    let body = rmp_serde::to_vec_named(message).ok()?;
    let mut bytes = u32::try_from(body.len()).ok()?.to_le_bytes().to_vec();
    bytes.extend_from_slice(&body);
    Some(bytes)
}

/// Decodes a message with limited nesting, since unknown fields are skipped recursively.
pub(super) fn decode<T: DeserializeOwned>(body: &[u8]) -> Option<T> {
    let mut deserializer = rmp_serde::Deserializer::from_read_ref(body);
    deserializer.set_max_depth(NESTING_DEPTH_MAX);
    T::deserialize(&mut deserializer).ok()
}

/// Reads a message; a stream error or a malformed message gives `CloseReason::Protocol`.
pub(super) async fn read<T: DeserializeOwned>(stream: &mut RecvStream) -> Result<T, CloseReason> {
    let hello_failed = CloseReason::Protocol { reason: "HELLO exchange failed" };
    let mut length = [0; 4];
    stream.read_exact(&mut length).await.map_err(|_| hello_failed.clone())?;
    let length = usize::try_from(u32::from_le_bytes(length)).unwrap_or(usize::MAX);
    if length > HELLO_BYTES_MAX {
        return Err(hello_failed);
    }

    let mut body = vec![0; length];
    stream.read_exact(&mut body).await.map_err(|_| hello_failed.clone())?;
    decode(&body).ok_or(hello_failed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::golden;

    #[test]
    fn encoding_of_v1_peer_handshake_messages_matches_golden_files() {
        let cluster_id = Some([7; 16]);
        let node = NodeId(2);
        let boot = BootId(0x1234);
        let hello = Hello {
            version: VERSION,
            cluster: "prod".into(),
            cluster_id,
            node,
            boot,
            lane: lane_number(Lane::Bulk),
            address: "host:7421".into(),
            control_address: "host:7422".into(),
            directory: None,
            boots: Boots::new(),
            lineages: Lineages::default(),
            is_address_unconfirmed: false,
            joins: None,
        };

        golden("peers/hello-v1.hex", &encode(&hello).unwrap());
        let response = HelloResponse { version: VERSION, cluster_id, node, boot, joinable: None };
        golden("peers/welcome-v1.hex", &encode(&response).unwrap());
        assert_eq!((VERSION, Lane::ALL.map(lane_number)), (1, [0, 1, 2]));
        assert_eq!((0..=u8::MAX).filter_map(lane_from_number).collect::<Vec<_>>(), Lane::ALL);
    }
}
