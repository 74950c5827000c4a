//! Administration: ACLs and quotas.

use super::{Admin, expect_done, unexpected_response_error};
use highwater_protocol::{
    Result,
    api::{AccessExplanation, AlterSecurity, ExplainAccess, ListAcls, ListQuotas, Message},
    types::security::{
        Acl, AclFilter, Host, Operation, Principal, Quota, QuotaEntity, QuotaKind, ResourceType, SecurityChange,
    },
};

impl Admin {
    /// Changes users, tokens, ACLs, quotas or the security mode. Either all changes are applied, in order, or none.
    /// Each is safe to repeat.
    ///
    /// # Errors
    /// Fails if a change is invalid, if the client may not make it or would lock itself out, or if a node runs an older
    /// release.
    pub async fn alter_security(&self, changes: Vec<SecurityChange>) -> Result<()> {
        let frame = self.client.cluster.call_mutating(AlterSecurity { changes }).await?;
        Ok(expect_done("AlterSecurity", &frame)?)
    }

    /// Adds ACLs, unless they exist.
    ///
    /// # Errors
    /// The same as for [`alter_security`](Self::alter_security).
    pub async fn create_acls(&self, acls: impl IntoIterator<Item = Acl>) -> Result<()> {
        self.alter_security(acls.into_iter().map(SecurityChange::CreateAcl).collect()).await
    }

    /// Removes ACLs, if they exist.
    ///
    /// # Errors
    /// The same as for [`alter_security`](Self::alter_security).
    pub async fn delete_acls(&self, acls: impl IntoIterator<Item = Acl>) -> Result<()> {
        self.alter_security(acls.into_iter().map(SecurityChange::DeleteAcl).collect()).await
    }

    /// Returns the ACLs that `filter` selects.
    ///
    /// # Errors
    /// Fails if no node responds, or the client may not describe the cluster.
    pub async fn acls(&self, filter: AclFilter) -> Result<Vec<Acl>> {
        let (_, frame) = self.client.cluster.call_any_node(ListAcls { filter }).await?;
        match frame.message {
            Message::AclList(list) => Ok(list.acls),
            _ => Err(unexpected_response_error("ListAcls", &frame).into()),
        }
    }

    /// Asks how the ACLs decide an operation of `principal`, connecting from `host`, on the resource with this name.
    ///
    /// # Errors
    /// The same as for [`acls`](Self::acls).
    pub async fn explain_access(
        &self,
        principal: Principal,
        host: Host,
        operation: Operation,
        resource_type: ResourceType,
        name: &str,
    ) -> Result<AccessExplanation> {
        let request = ExplainAccess { principal, host, operation, resource_type, name: name.to_owned() };
        let (_, frame) = self.client.cluster.call_any_node(request).await?;
        match frame.message {
            Message::AccessExplanation(explanation) => Ok(explanation),
            _ => Err(unexpected_response_error("ExplainAccess", &frame).into()),
        }
    }

    /// Sets a quota, or removes it if `limit` is `None`. Each node applies it separately, also to open connections.
    ///
    /// # Errors
    /// The same as for [`alter_security`](Self::alter_security).
    pub async fn set_quota(&self, entity: QuotaEntity, kind: QuotaKind, limit: Option<u64>) -> Result<()> {
        self.alter_security(vec![SecurityChange::SetQuota { entity, kind, limit }]).await
    }

    /// Returns all quotas, ordered by entity.
    ///
    /// # Errors
    /// Fails if no node responds, or the client may not describe the cluster's settings.
    pub async fn quotas(&self) -> Result<Vec<Quota>> {
        let (_, frame) = self.client.cluster.call_any_node(ListQuotas {}).await?;
        match frame.message {
            Message::QuotaList(list) => Ok(list.quotas),
            _ => Err(unexpected_response_error("ListQuotas", &frame).into()),
        }
    }
}
