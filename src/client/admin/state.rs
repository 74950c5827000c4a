//! The client's side of the export and the import of state, for all copiers. Of a cluster that runs a release before
//! 0.1.4, it exports what that describes.

use super::{Admin, AdminError, RETRY_DELAY};
use crate::connection::requests::TypedRequest;
use highwater_protocol::{
    api::{
        ClusterState, Code, CommitOffset, ExportCluster, ExportGroup, ExportedCluster, GroupConfig, GroupPartition,
        GroupState, ImportGroup, RestoreOffsets,
    },
    clock,
    copy::Copier,
    types::{GroupName, TopicName},
};

/// The offsets in one request: with the longest metadata, they stay below the size limit of a message.
const OFFSETS_PER_REQUEST: usize = 128;

/// Exports and imports what one copier carries.
#[derive(Clone, Copy, Debug)]
pub struct StateCopier<'a>(pub &'a Admin, pub Copier);

impl StateCopier<'_> {
    /// Exports the cluster with the named topics, or with all.
    pub async fn export_cluster(self, topics: Option<Vec<TopicName>>) -> Result<ExportedCluster, AdminError> {
        let Self(admin, copier) = self;
        let started = clock::now();
        let exported = loop {
            let exported = match admin.client.cluster.query(ExportCluster { topics: topics.clone() }).await {
                Err(error) if error.code() == Some(Code::Unsupported) => {
                    let topics = admin.fetch_metadata(topics).await?.into_iter().map(Into::into).collect();
                    break ExportedCluster {
                        state: ClusterState { topics, ..Default::default() },
                        ..Default::default()
                    };
                }
                response => response?,
            };
            if exported.version >= admin.version_min() || started.elapsed() >= admin.client.request_timeout {
                break exported;
            }

            // The next request goes to another node.
            admin.client.cluster.request_refresh();
            tokio::time::sleep(RETRY_DELAY).await;
        };
        Ok(ExportedCluster { state: exported.state.carried_by(copier), ..exported })
    }

    /// Exports a consumer group, which need not exist.
    pub async fn export_group(self, name: GroupName) -> Result<GroupState, AdminError> {
        let frame = match self.0.call_coordinator(&name, ExportGroup { group: name.clone() }).await {
            Err(error) if error.code() == Some(Code::Unsupported) => return self.describe_group(name).await,
            response => response?,
        };
        Ok(GroupState { name, ..ExportGroup::response(frame.message)? }.carried_by(self.1))
    }

    async fn describe_group(self, name: GroupName) -> Result<GroupState, AdminError> {
        let to_offset = |GroupPartition { topic, partition, committed, metadata, .. }| {
            Some(CommitOffset { topic, partition, offset: committed?, leader_epoch: 0, metadata })
        };
        let group = match self.0.group_description(&name).await {
            Err(error) if error.code() == Some(Code::UnknownGroup) => None,
            description => Some(description?),
        };
        let start = group.as_ref().map(|group| group.start);
        let offsets: Vec<_> = group.into_iter().flat_map(|group| group.partitions).filter_map(to_offset).collect();
        // Without offsets, it may be a share group.
        Ok(GroupState { name, start: start.filter(|_| !offsets.is_empty()), offsets, config: None })
    }

    /// Imports a group's start position and config. Returns a note if the cluster does not take them.
    pub async fn import_config(self, state: &GroupState, replaces: bool) -> Result<Option<String>, AdminError> {
        let GroupState { name, start, config, offsets: _ } = state;
        let request = ImportGroup { group: name.clone(), start: *start, config: config.clone(), replaces };
        // A restore's offsets bring the start position to an older release too.
        let is_needed =
            self.1 == Copier::Mirror || config.as_ref().is_some_and(|config| *config != GroupConfig::default());
        match self.0.call_coordinator(name, request).await {
            Err(error) if error.code() == Some(Code::Unsupported) && !is_needed => Ok(None),
            Err(error) if error.code().is_some_and(|code| !code.is_retriable()) => {
                Ok(Some(format!("group {name}: its config is not copied: {error}")))
            }
            result => result.map(|_| None),
        }
    }

    /// Like [`import_config`](Self::import_config), and also imports the offsets, whose topics are being restored.
    pub async fn restore_group(self, state: &GroupState) -> Result<Option<String>, AdminError> {
        let note = self.import_config(state, false).await?;
        let Some(start) = state.start else { return Ok(note) };
        for offsets in state.offsets.chunks(OFFSETS_PER_REQUEST) {
            let request = RestoreOffsets { group: state.name.clone(), start, offsets: offsets.to_vec() };
            self.0.call_coordinator(&state.name, request).await?;
        }
        Ok(note)
    }
}
