//! Rosters: the last stable generation of each group of Kafka's classic protocol, from which a coordinator's new leader
//! continues.

use super::{CoordinatorMachine, Rejection, Reply, StoreRoster};
use bytes::Bytes;
use highwater_protocol::{limits, types::GroupName};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::BTreeMap;

/// The last stable generation of a Kafka group, with its members and their assignments.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Roster {
    /// The generation's number.
    #[serde(rename = "e")]
    pub generation: i32,
    /// The protocol type, such as `consumer`.
    #[serde(rename = "k")]
    pub protocol_type: String,
    /// The chosen assignment protocol.
    #[serde(rename = "p")]
    pub protocol: String,
    /// The id of the group's leader: the member that assigns partitions.
    #[serde(rename = "l")]
    pub leader: String,
    /// The members by id.
    #[serde(rename = "m")]
    pub members: BTreeMap<String, RosterMember>,
}

/// A member of a [`Roster`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RosterMember {
    /// The instance id of a static member.
    #[serde(rename = "i")]
    pub instance_id: Option<String>,
    /// The id that the member's Kafka client gives itself (`client.id`).
    #[serde(rename = "c")]
    pub client_id: String,
    /// The client's host.
    #[serde(rename = "h")]
    pub client_host: String,
    /// The session timeout, milliseconds.
    #[serde(rename = "w")]
    pub session_timeout_ms: u32,
    /// The rebalance timeout, milliseconds.
    #[serde(rename = "r")]
    pub rebalance_timeout_ms: u32,
    /// The supported assignment protocols, each with the member's metadata.
    #[serde(rename = "p")]
    pub protocols: Vec<(String, OpaqueBytes)>,
    /// The member's assignment, as the group's leader encoded it.
    #[serde(rename = "a")]
    pub assignment: OpaqueBytes,
}

impl Roster {
    /// Returns an upper bound on the roster's encoded size, in bytes.
    pub fn size_bytes(&self) -> usize {
        /// Upper bound on the bytes that encoding adds to one struct or pair: its keys, lengths and numbers.
        const FRAMING_BYTES: usize = 64;
        let member = |(id, member): (&String, &RosterMember)| {
            let id_bytes = id.len()
                + member.client_id.len()
                + member.client_host.len()
                + member.instance_id.as_ref().map_or(0, String::len);
            let protocols =
                member.protocols.iter().map(|(name, metadata)| FRAMING_BYTES + name.len() + metadata.0.len());
            FRAMING_BYTES + id_bytes + protocols.sum::<usize>() + member.assignment.0.len()
        };

        FRAMING_BYTES
            + self.protocol_type.len()
            + self.protocol.len()
            + self.leader.len()
            + self.members.iter().map(member).sum::<usize>()
    }
}

impl CoordinatorMachine {
    /// Returns the rosters by group.
    pub fn rosters(&self) -> &BTreeMap<GroupName, Roster> {
        &self.rosters
    }

    /// Returns the total [size](Roster::size_bytes) of the rosters, in bytes.
    pub fn roster_bytes(&self) -> usize {
        self.roster_bytes
    }

    pub(super) fn store_roster(&mut self, StoreRoster { group, roster }: StoreRoster) -> Result<Reply, Rejection> {
        // Create the group so that it outlives its members, as in Kafka; but keep half of the group limit for groups
        // that commit.
        if roster.is_some() && self.groups.len() < limits::GROUPS_PER_COORDINATOR_MAX as usize / 2 {
            self.ensure_group(&group, None)?;
        }

        // A classic rebalance may have ended just after its group was converted. Its members get no assignments.
        let roster = roster.filter(|_| self.reset_group_type(&group).is_ok());
        self.roster_bytes -= self.rosters.remove(&group).map_or(0, |old| old.size_bytes());
        if let Some(roster) = roster {
            self.roster_bytes += roster.size_bytes();
            self.rosters.insert(group, roster);
        }
        Ok(Reply::RosterStored)
    }
}

/// Bytes that only members understand, encoded as a MessagePack binary.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OpaqueBytes(pub Bytes);

impl Serialize for OpaqueBytes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for OpaqueBytes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <&[u8]>::deserialize(deserializer).map(|bytes| Self(Bytes::copy_from_slice(bytes)))
    }
}
