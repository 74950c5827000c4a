//! Rosters: the last stable generation of each group of Kafka's classic protocol, from which a coordinator's new leader
//! continues.

use super::{CoordinatorMachine, Refusal, Reply, StoreRoster};
use crate::{limits, types::GroupName};
use bytes::Bytes;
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
    pub kind: String,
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
    pub instance: Option<String>,
    /// The id that the member's Kafka client gives itself (`client.id`).
    #[serde(rename = "c")]
    pub client: String,
    /// The client's host.
    #[serde(rename = "h")]
    pub host: String,
    /// The session timeout, milliseconds.
    #[serde(rename = "w")]
    pub session_ms: u32,
    /// The rebalance timeout, milliseconds.
    #[serde(rename = "r")]
    pub rebalance_ms: u32,
    /// The supported assignment protocols, each with the member's metadata.
    #[serde(rename = "p")]
    pub protocols: Vec<(String, Opaque)>,
    /// The member's assignment, as the group's leader encoded it.
    #[serde(rename = "a")]
    pub assignment: Opaque,
}

impl Roster {
    /// Returns an upper bound on the roster's encoded size, in bytes.
    pub fn bytes(&self) -> usize {
        /// Upper bound on the bytes that encoding adds to one struct or pair: its keys, lengths and numbers.
        const FRAMING: usize = 64;
        let member = |(id, member): (&String, &RosterMember)| {
            let names =
                id.len() + member.client.len() + member.host.len() + member.instance.as_ref().map_or(0, String::len);
            let protocols = member.protocols.iter().map(|(name, metadata)| FRAMING + name.len() + metadata.0.len());
            FRAMING + names + protocols.sum::<usize>() + member.assignment.0.len()
        };

        FRAMING
            + self.kind.len()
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

    /// Returns the total [size](Roster::bytes) of the rosters, in bytes.
    pub fn roster_bytes(&self) -> usize {
        self.roster_bytes
    }

    pub(super) fn store_roster(&mut self, StoreRoster { group, roster }: StoreRoster) -> Result<Reply, Refusal> {
        // Create the group so that it outlives its members, as in Kafka; but keep half of the group limit for groups
        // that commit.
        if roster.is_some() && self.groups.len() < limits::GROUPS_PER_COORDINATOR_MAX as usize / 2 {
            self.make_group(&group, None)?;
        }

        self.roster_bytes -= self.rosters.remove(&group).map_or(0, |old| old.bytes());
        if let Some(roster) = roster {
            self.roster_bytes += roster.bytes();
            self.rosters.insert(group, roster);
        }
        Ok(Reply::Stored)
    }
}

/// Bytes that only members understand, encoded as a MessagePack binary.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Opaque(pub Bytes);

impl Serialize for Opaque {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Opaque {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        <&[u8]>::deserialize(from).map(|bytes| Self(Bytes::copy_from_slice(bytes)))
    }
}
