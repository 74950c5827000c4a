//! Requests of self-assigning members of consumer groups. The sizes of their free text, and the cluster's feature
//! level, are checked here, before anything is proposed.

use super::COMMAND_TIMEOUT;
use crate::{Broker, security::acl::DeniedOffsets};
use highwater_protocol::{
    api::{self, Code, Done, Refused},
    limits,
};

impl Broker {
    pub(super) async fn register_member(&self, register: api::RegisterMember) -> Result<Done, Refused> {
        check_client_id(&register.client.id)?;
        check_length("client address", &register.client.address, limits::GROUP_CLIENT_ID_BYTES_MAX)?;
        check_length("client description", &register.client.details, limits::GROUP_TEXT_BYTES_MAX)?;
        // The group's gRPC consumers may still be running, and add their queue again.
        let topics = register.topics.iter().filter(|topic| !self.has_group_queue(&register.group, topic));
        self.queue_name_conflict_error(&register.group, &Vec::from_iter(topics.cloned())).map_or(Ok(()), Err)?;

        self.enable_self_assignment().await?;
        let session_timeout_ms = u32::try_from(self.config.groups.session_grace_ms).unwrap_or(u32::MAX);
        self.groups.register(register, session_timeout_ms).await
    }

    pub(super) async fn commit_unfenced(&self, mut commit: api::CommitUnfenced) -> Result<api::Committed, Refused> {
        let denied = DeniedOffsets::remove_from(&mut commit.offsets, self);
        if denied.is_all() {
            return Ok(denied.add_to(api::Committed::default()));
        }

        self.enable_self_assignment().await?;
        Ok(denied.add_to(self.groups.commit_unfenced(commit).await?))
    }

    pub(super) async fn lock_partitions(&self, lock: api::LockPartitions) -> Result<api::PartitionsLocked, Refused> {
        check_client_id(&lock.client)?;
        self.enable_self_assignment().await?;
        self.groups.lock(lock).await
    }

    pub(super) async fn unlock_partitions(&self, unlock: api::UnlockPartitions) -> Result<Done, Refused> {
        check_client_id(&unlock.client)?;
        self.enable_self_assignment().await?;
        self.groups.unlock(unlock).await
    }

    pub(super) async fn configure_group(&self, configure: api::ConfigureGroup) -> Result<Done, Refused> {
        check_length("consumer group's settings", &configure.settings, limits::GROUP_TEXT_BYTES_MAX)?;
        self.enable_self_assignment().await?;
        self.groups.configure(configure).await
    }

    /// Raises the cluster to the feature level of self-assigning members. A raise needs every node, so a gateway calls
    /// this early and ignores the error: the level is then raised before a node goes down.
    pub async fn enable_self_assignment(&self) -> Result<(), Refused> {
        self.controller.ensure_feature_level(api::SELF_ASSIGNMENT_SINCE, COMMAND_TIMEOUT).await
    }
}

fn check_client_id(id: &str) -> Result<(), Refused> {
    if id.is_empty() {
        return Err(Refused::new(Code::BadRequest, "the client id is empty; give each client an id of its own"));
    }
    check_length("client id", id, limits::GROUP_CLIENT_ID_BYTES_MAX)
}

fn check_length(name: &str, text: &str, bytes_max: usize) -> Result<(), Refused> {
    let bytes = text.len();
    if bytes > bytes_max {
        let message = format!("the limit for the {name} is {bytes_max} bytes, but {bytes} were sent; send less");
        return Err(Refused::new(Code::BadRequest, message));
    }
    Ok(())
}
