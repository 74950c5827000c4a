//! Kafka's ACLs, and the users that cannot be copied with them.
//!
//! **Invariant:** an allow ACL is copied only together with all deny ACLs that restrict it.

use super::{Kafka, check};
use crate::{
    error::{Result, list_all},
    source::{Security, denials::restricts},
};
use highwater_protocol::{
    construct,
    types::security::{Acl, Effect, Operation, PatternType, Principal, ResourceType, SecurityChange},
};
use kafka_wire::{
    DescribeAclsRequest, DescribeAclsResponse, DescribeUserScramCredentialsRequest,
    describe_acls_response::{AclDescription, DescribeAclsResource},
};

/// The value of a filter that matches everything.
const ANY: i8 = 1;
const CLUSTER_AUTHORIZATION_FAILED: i16 = 31;
const SECURITY_DISABLED: i16 = 54;

impl Kafka {
    /// Lists the ACLs of one principal, or all. Returns `None` if the broker has no such request.
    async fn describe_acls(&self, principal: Option<&str>) -> Result<Option<DescribeAclsResponse>> {
        let request = construct!(DescribeAclsRequest {
            resource_type_filter: ANY,
            resource_name_filter: None,
            pattern_type_filter: ANY,
            principal_filter: principal.map(Into::into),
            host_filter: None,
            operation: ANY,
            permission_type: ANY,
        });
        self.call_optional(&request).await
    }

    pub(super) async fn may_describe_cluster(&self) -> Result<bool> {
        let response = self.describe_acls(Some("User:highwater-mirror")).await?;
        Ok(response.is_some_and(|response| response.error_code != CLUSTER_AUTHORIZATION_FAILED))
    }

    pub(in crate::source) async fn security(&self) -> Result<Security> {
        let mut security = Security::default();
        let Some(response) = self.describe_acls(None).await? else {
            security.notes.push("ACLs are not copied: the source cannot list them".into());
            return Ok(security);
        };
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

        let (mut copied, mut lost_denials) = (Vec::new(), Vec::new());
        let (mut on_cluster, mut unsupported) = (Vec::new(), Vec::new());
        for (resource, acl) in
            response.resources.iter().flat_map(|resource| resource.acls.iter().map(move |acl| (resource, acl)))
        {
            match to_acl(resource, acl) {
                // They would let the source decide who administers this cluster.
                Some(Acl { resource_type: ResourceType::Cluster, .. }) => on_cluster.push(&acl.principal),
                Some(acl) if SecurityChange::CreateAcl(acl.clone()).validate().is_ok() => copied.push(acl),
                _ => {
                    unsupported.push(&acl.principal);
                    lost_denials.extend(to_widest_denial(resource, acl));
                }
            }
        }

        let (withheld, copied): (Vec<_>, Vec<_>) =
            copied.into_iter().partition(|acl| lost_denials.iter().any(|denial| restricts(denial, acl)));
        security.changes = Some(copied.into_iter().map(SecurityChange::CreateAcl).collect());
        if !withheld.is_empty() {
            security.notes.push(format!(
                "these ACLs are not copied, because a deny ACL that restricts them has no equivalent here; add \
                 narrower ones with `highwater acl add`: {}",
                list_all(withheld)
            ));
        }

        let users = self.call_optional(&construct!(DescribeUserScramCredentialsRequest { users: None })).await?;
        if users.is_none() {
            security.notes.push("the source does not list its users; create them with `highwater user create`".into());
        }
        let users = users.iter().flat_map(|users| &users.results).map(|result| &result.user).collect();
        for (note, mut names) in [
            ("ACLs on the cluster are not copied; grant them with `highwater acl add` to", on_cluster),
            ("some ACLs have no equivalent here, such as those of distinguished names; they concern", unsupported),
            ("Kafka does not reveal passwords; create these users with `highwater user create`", users),
        ] {
            names.sort_unstable_by_key(|name| &***name);
            names.dedup();
            security.notes.extend((!names.is_empty()).then(|| format!("{note}: {}", list_all(names))));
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

/// Returns an ACL that includes all that a deny ACL without an equivalent may stand for. There is none for an allow
/// ACL, or for a resource or an operation that does not exist here.
fn to_widest_denial(resource: &DescribeAclsResource, acl: &AclDescription) -> Option<Acl> {
    let (pattern_type, name) = match PatternType::from_code(resource.pattern_type.cast_unsigned()) {
        Some(pattern_type) => (pattern_type, resource.resource_name.to_string()),
        None => (PatternType::Literal, Acl::WILDCARD.into()),
    };
    // The holder of a certificate is known by its common name here.
    let user = acl.principal.strip_prefix("User:").and_then(|name| match name.contains('=') {
        true if name.contains(['\\', '"', '+']) => None,
        true => name.split(',').find_map(|part| part.trim().strip_prefix("CN=")),
        false => Some(name),
    });
    Some(Acl {
        principal: user.and_then(|name| format!("User:{name}").parse().ok()).unwrap_or(Principal::Any),
        resource_type: ResourceType::from_code(resource.resource_type.cast_unsigned())?,
        pattern_type,
        name,
        operation: Operation::from_code(acl.operation.cast_unsigned())?,
        host: acl.host.parse().unwrap_or_default(),
        effect: Effect::from_code(acl.permission_type.cast_unsigned()).filter(|effect| *effect == Effect::Deny)?,
    })
}
