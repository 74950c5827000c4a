//! Which allow ACLs a deny ACL restricts. If the deny ACL cannot be copied, they must not be copied either.

use highwater_protocol::types::security::{Acl, Effect, Host, Operation, PatternType, Principal};

/// Whether some request may match both `denial` and `grant`. It is `false` unless `grant` is an allow ACL.
pub(crate) fn restricts(denial: &Acl, grant: &Acl) -> bool {
    // The members of a group of users are not known.
    let is_many = |acl: &Acl| matches!(acl.principal, Principal::Any | Principal::Group(_));
    let is_wildcard = |acl: &Acl| acl.pattern_type == PatternType::Literal && acl.name == Acl::WILDCARD;
    grant.effect == Effect::Allow
        && denial.resource_type == grant.resource_type
        && (denial.operation == Operation::All || grant.applies_to(denial.operation, grant.host))
        && (denial.host == Host::Any || grant.host == Host::Any || denial.host == grant.host)
        && (is_many(denial) || is_many(grant) || denial.principal == grant.principal)
        && (is_wildcard(denial) || denial.covers(&grant.name) || grant.covers(&denial.name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_protocol::types::security::ResourceType;

    fn acl(principal: &str, operation: Operation, name: &str) -> Acl {
        let prefix = name.strip_suffix("...");
        let pattern = if prefix.is_some() { PatternType::Prefixed } else { PatternType::Literal };
        Acl::allow(principal.parse().unwrap(), operation, ResourceType::Topic, pattern, prefix.unwrap_or(name))
    }

    #[test]
    fn denial_restricts_the_grants_that_share_a_request_with_it() {
        use Operation::{All, Describe, Read, Write};
        for (denial, grant, expected) in [
            (acl("intern", Read, "pay"), acl("*", Read, "*"), true),
            (acl("intern", Read, "pay..."), acl("Group:staff", All, "payroll"), true),
            (acl("intern", Describe, "payroll"), acl("intern", Write, "pay..."), true),
            (acl("*", All, "*"), acl("alice", Read, "pay..."), true),
            (acl("intern", Read, "pay"), acl("alice", Read, "pay"), false),
            (acl("intern", Read, "pay"), acl("*", Write, "pay"), false),
            (acl("intern", Read, "pay"), acl("*", Read, "payroll..."), false),
        ] {
            let denial = Acl { effect: Effect::Deny, ..denial };
            assert_eq!(restricts(&denial, &grant), expected, "{denial}; {grant}");
        }
    }
}
