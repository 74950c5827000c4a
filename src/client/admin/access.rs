//! Administration: ACLs and quotas.

use super::{Admin, expect_done, is_unsupported};
use highwater_protocol::{
    Result,
    api::{
        AccessExplanation, AccessTrace, AlterSecurity, ExplainAccess, ListAcls, ListQuotas, ListStorageQuotas,
        StorageQuota, TraceAccess,
    },
    construct,
    types::security::{
        Acl, AclFilter, Host, Operation, Principal, Quota, QuotaEntity, QuotaKind, ResourceType, SecurityChange,
        UserName,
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
        Ok(self.client.cluster.query(ListAcls { filter }).await?.acls)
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
        Ok(self.client.cluster.query(request).await?)
    }

    /// Like [`explain_access`](Self::explain_access), with each right that the decision depends on. `groups` are those
    /// that the client's JWT lists.
    ///
    /// # Errors
    /// The same as for [`acls`](Self::acls).
    pub async fn trace_access(
        &self,
        (principal, groups): (Principal, Vec<UserName>),
        host: Host,
        operation: Operation,
        resource_type: ResourceType,
        name: &str,
    ) -> Result<AccessTrace> {
        let access =
            ExplainAccess { principal: principal.clone(), host, operation, resource_type, name: name.to_owned() };
        match self.client.cluster.query(TraceAccess { access, groups }).await {
            Err(error) if is_unsupported(&error) => {
                let explanation = self.explain_access(principal, host, operation, resource_type, name).await?;
                Ok(construct!(AccessTrace { explanation }))
            }
            trace => Ok(trace?),
        }
    }

    /// Sets a quota, or removes it if `limit` is `None`. Each node applies a rate or a number of connections
    /// separately, also to open connections. Partitions and stored bytes count for the topics that a user has created.
    ///
    /// # Errors
    /// The same as for [`alter_security`](Self::alter_security).
    pub async fn set_quota(&self, entity: QuotaEntity, kind: QuotaKind, limit: Option<u64>) -> Result<()> {
        self.alter_security(vec![SecurityChange::SetQuota { entity, kind, limit }]).await
    }

    /// Sets a quota of partitions or stored bytes for the topics with a prefix, or removes it if `limit` is `None`.
    ///
    /// # Errors
    /// The same as for [`alter_security`](Self::alter_security).
    pub async fn set_prefix_quota(&self, prefix: &str, kind: QuotaKind, limit: Option<u64>) -> Result<()> {
        self.alter_security(vec![SecurityChange::SetPrefixQuota { prefix: prefix.into(), kind, limit }]).await
    }

    /// Returns the quotas of partitions and stored bytes, with their use.
    ///
    /// # Errors
    /// The same as for [`quotas`](Self::quotas).
    pub async fn storage_quotas(&self) -> Result<Vec<StorageQuota>> {
        match self.client.cluster.query(ListStorageQuotas {}).await {
            Err(error) if is_unsupported(&error) => Ok(Vec::new()),
            list => Ok(list?.quotas),
        }
    }

    /// Returns the quotas of users and client ids, ordered by entity.
    ///
    /// # Errors
    /// Fails if no node responds, or the client may not describe the cluster's settings.
    pub async fn quotas(&self) -> Result<Vec<Quota>> {
        Ok(self.client.cluster.query(ListQuotas {}).await?.quotas)
    }
}
