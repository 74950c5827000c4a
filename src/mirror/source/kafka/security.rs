//! Kafka's ACLs, and the users that cannot be copied with them.

use super::{Kafka, check};
use crate::{
    error::{Result, list},
    source::Security,
};
use highwater_protocol::{
    construct,
    types::security::{Acl, Effect, Operation, PatternType, ResourceType, SecurityChange},
};
use kafka_wire::{
    DescribeAclsRequest, DescribeUserScramCredentialsRequest,
    describe_acls_response::{AclDescription, DescribeAclsResource},
};

/// The value of a filter that matches everything.
const ANY: i8 = 1;
const CLUSTER_AUTHORIZATION_FAILED: i16 = 31;
const SECURITY_DISABLED: i16 = 54;

impl Kafka {
    pub(in crate::source) async fn security(&self) -> Result<Security> {
        let request = construct!(DescribeAclsRequest {
            resource_type_filter: ANY,
            resource_name_filter: None,
            pattern_type_filter: ANY,
            principal_filter: None,
            host_filter: None,
            operation: ANY,
            permission_type: ANY,
        });
        let response = self.call_any(2, &request).await?;
        let mut security = Security::default();
        match response.error_code {
            CLUSTER_AUTHORIZATION_FAILED => {
                security
                    .notes
                    .push("ACLs are not copied: the mirror's user may not describe the source cluster".into());
                return Ok(security);
            }
            SECURITY_DISABLED => {}
            code => check(code, "listing the ACLs")?,
        }

        let mut changes = Vec::new();
        let (mut on_cluster, mut unsupported) = (Vec::new(), Vec::new());
        for (resource, acl) in
            response.resources.iter().flat_map(|resource| resource.acls.iter().map(move |acl| (resource, acl)))
        {
            match to_acl(resource, acl).map(|acl| (acl.resource_type, SecurityChange::CreateAcl(acl))) {
                // They would let the source decide who administers this cluster.
                Some((ResourceType::Cluster, _)) => on_cluster.push(&acl.principal),
                Some((_, change)) if change.validate().is_ok() => changes.push(change),
                _ => unsupported.push(&acl.principal),
            }
        }
        security.changes = Some(changes);

        let users = self.call_any(0, &construct!(DescribeUserScramCredentialsRequest { users: None })).await?;
        let users = users.results.iter().map(|result| &result.user).collect();
        for (note, mut names) in [
            ("ACLs on the cluster are not copied; grant them with `highwater acl add` to", on_cluster),
            ("some ACLs have no equivalent here, such as those of distinguished names; they concern", unsupported),
            ("Kafka does not reveal passwords; create these users with `highwater user create`", users),
        ] {
            names.sort_unstable_by_key(|name| &***name);
            names.dedup();
            security.notes.extend((!names.is_empty()).then(|| format!("{note}: {}", list(names))));
        }
        Ok(security)
    }
}

fn to_acl(resource: &DescribeAclsResource, acl: &AclDescription) -> Option<Acl> {
    let has_kind = ["User:", "Group:"].iter().any(|kind| acl.principal.starts_with(kind));
    // The principal of a certificate is its common name here, so an ACL for a distinguished name would never apply.
    let principal = Some(&*acl.principal).filter(|principal| has_kind && !principal.contains('='))?;
    Some(Acl {
        principal: principal.parse().ok()?,
        resource_type: ResourceType::from_code(resource.resource_type.cast_unsigned())?,
        pattern_type: PatternType::from_code(resource.pattern_type.cast_unsigned())?,
        name: resource.resource_name.to_string(),
        operation: Operation::from_code(acl.operation.cast_unsigned())?,
        host: acl.host.parse().ok()?,
        effect: Effect::from_code(acl.permission_type.cast_unsigned())?,
    })
}
