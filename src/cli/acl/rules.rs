//! The options of `acl add` and `acl remove`, and the ACLs that they stand for.

use crate::UsageError;
use highwater_protocol::types::security::{
    Acl, CLUSTER_NAME, Effect, Host, Operation, PatternType, Principal, ResourceType,
};

/// A common set of operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Role {
    /// Write to the topics, also in transactions with the transactional ids
    Producer,
    /// Read the topics, alone or in the consumer groups
    Consumer,
    /// Take jobs from the topics' work queues, which --group names
    Worker,
    /// Do anything with the resources; without any, with the whole cluster
    Admin,
}

impl Role {
    fn operations(self, resource_type: ResourceType) -> &'static [Operation] {
        use Operation as O;
        match (self, resource_type) {
            (Self::Admin, _) => &[O::All],
            (Self::Producer, ResourceType::Topic | ResourceType::TransactionalId) => &[O::Write],
            (Self::Consumer | Self::Worker, ResourceType::Topic | ResourceType::Group) => &[O::Read],
            _ => &[],
        }
    }
}

#[derive(clap::Args)]
pub(crate) struct RuleArgs {
    /// User name; ANONYMOUS for clients without a login, '*' for all clients, Group:NAME for a group in JWTs
    #[arg(value_name = "USER")]
    pub(super) principal: Principal,
    /// Set of operations; can be repeated
    #[arg(long = "role", value_name = "ROLE", value_enum, value_delimiter = ',')]
    roles: Vec<Role>,
    /// read, write, create, delete, alter, describe, describe-configs, alter-configs or all; can be repeated
    #[arg(long = "operation", value_name = "OPERATION", value_delimiter = ',')]
    operations: Vec<Operation>,
    /// Topic, or '*' for all; can be repeated
    #[arg(long = "topic", value_name = "NAME")]
    topics: Vec<String>,
    /// Consumer group or work queue, or '*' for all; can be repeated
    #[arg(long = "group", value_name = "NAME")]
    groups: Vec<String>,
    /// Transactional id, or '*' for all; can be repeated
    #[arg(long = "transactional-id", value_name = "ID")]
    transactional_ids: Vec<String>,
    /// All topics, consumer groups, work queues and transactional ids whose names begin with this; can be repeated
    #[arg(long = "prefix", value_name = "PREFIX")]
    prefixes: Vec<String>,
    /// Like --prefix, for topics only
    #[arg(long = "topic-prefix", value_name = "PREFIX")]
    topic_prefixes: Vec<String>,
    /// Like --prefix, for consumer groups and work queues only
    #[arg(long = "group-prefix", value_name = "PREFIX")]
    group_prefixes: Vec<String>,
    /// Like --prefix, for transactional ids only
    #[arg(long = "transactional-id-prefix", value_name = "PREFIX")]
    transactional_id_prefixes: Vec<String>,
    /// The cluster itself: its nodes, users, ACLs and quotas
    #[arg(long)]
    on_cluster: bool,
    /// Only for clients that connect from this IP address
    #[arg(long, value_name = "IP")]
    host: Option<Host>,
    /// Forbid the operations, whatever other ACLs allow
    #[arg(long)]
    deny: bool,
}

impl RuleArgs {
    /// Returns the ACLs that the options describe, sorted.
    pub(super) fn acls(&self) -> Result<Vec<Acl>, UsageError> {
        let resources = self.resources();
        self.check(&resources)?;

        let effect = if self.deny { Effect::Deny } else { Effect::Allow };
        let mut acls = Vec::new();
        for (resource_type, pattern_type, name) in resources {
            let of_roles = self.roles.iter().flat_map(|role| role.operations(resource_type));
            // A prefix covers transactional ids only for the operations that they have.
            let is_implied =
                resource_type == ResourceType::TransactionalId && self.prefixes.iter().any(|it| it == name);
            let exists =
                |it: &&Operation| !is_implied || matches!(it, Operation::All | Operation::Write | Operation::Describe);
            acls.extend(of_roles.chain(self.operations.iter().filter(exists)).map(|operation| Acl {
                host: self.host.unwrap_or_default(),
                effect,
                ..Acl::allow(self.principal.clone(), *operation, resource_type, pattern_type, name)
            }));
        }
        acls.sort();
        acls.dedup();
        Ok(acls)
    }

    fn resources(&self) -> Vec<(ResourceType, PatternType, &str)> {
        use {PatternType as P, ResourceType as R};
        let named = [
            (R::Topic, P::Literal, &self.topics),
            (R::Topic, P::Prefixed, &self.prefixes),
            (R::Topic, P::Prefixed, &self.topic_prefixes),
            (R::Group, P::Literal, &self.groups),
            (R::Group, P::Prefixed, &self.prefixes),
            (R::Group, P::Prefixed, &self.group_prefixes),
            (R::TransactionalId, P::Literal, &self.transactional_ids),
            (R::TransactionalId, P::Prefixed, &self.prefixes),
            (R::TransactionalId, P::Prefixed, &self.transactional_id_prefixes),
        ];
        let cluster = (R::Cluster, P::Literal, CLUSTER_NAME);

        let mut resources = Vec::from_iter(self.on_cluster.then_some(cluster));
        for (resource_type, pattern_type, names) in named {
            resources.extend(names.iter().map(|name| (resource_type, pattern_type, name.as_str())));
        }
        if resources.is_empty() && self.roles == [Role::Admin] {
            resources.push(cluster);
            resources.extend([R::Topic, R::Group, R::TransactionalId].map(|it| (it, P::Literal, Acl::WILDCARD)));
        }
        resources
    }

    fn check(&self, resources: &[(ResourceType, PatternType, &str)]) -> Result<(), UsageError> {
        let has = |wanted| resources.iter().any(|(resource_type, ..)| *resource_type == wanted);
        let needs_topic = |role: &Role| match role {
            Role::Admin => false,
            Role::Producer => !has(ResourceType::TransactionalId),
            Role::Consumer | Role::Worker => true,
        };
        Err(UsageError(if self.roles.is_empty() && self.operations.is_empty() {
            "no operation is given; add --role or --operation"
        } else if resources.is_empty() {
            "no resource is given; add --topic, --group, --transactional-id, --prefix or --on-cluster"
        } else if self.roles.iter().any(needs_topic) && !has(ResourceType::Topic) {
            "this role needs a topic; add --topic or --prefix"
        } else if self.roles.contains(&Role::Worker) && !has(ResourceType::Group) {
            "a worker needs the name of its work queue; add --group or --prefix"
        } else {
            return Ok(());
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::{Args as _, FromArgMatches as _};

    fn acls(words: &str) -> Result<Vec<String>, String> {
        let command = RuleArgs::augment_args(clap::Command::new("add").no_binary_name(true));
        let args = RuleArgs::from_arg_matches(&command.try_get_matches_from(words.split(' ')).unwrap()).unwrap();
        Ok(args.acls().map_err(|error| error.to_string())?.iter().map(Acl::to_string).collect())
    }

    #[test]
    fn roles_expand_to_the_operations_that_their_clients_need() {
        let expected = [
            r#"allow User:shop to read topic prefix "shop.""#,
            r#"allow User:shop to write topic prefix "shop.""#,
            r#"allow User:shop to read group prefix "shop.""#,
            r#"allow User:shop to write transactional-id prefix "shop.""#,
        ];
        assert_eq!(acls("shop --role producer,consumer,worker --prefix shop.").unwrap(), expected);
        assert_eq!(acls("shop --role admin --topic t").unwrap(), [r#"allow User:shop to all topic "t""#]);
        assert_eq!(acls("root --role admin").unwrap().len(), 4);

        let denied = acls("* --deny --operation delete --topic * --host 10.0.0.7").unwrap();
        assert_eq!(denied, [r#"deny User:* to delete topic "*" from 10.0.0.7"#]);
    }

    #[test]
    fn rules_that_would_grant_nothing_are_usage_errors() {
        for (words, advice) in [
            ("a --topic t", "add --role"),
            ("a --role producer", "add --topic"),
            ("a --role consumer --group g", "needs a topic"),
            ("a --role worker --topic t", "work queue"),
        ] {
            assert!(acls(words).unwrap_err().contains(advice), "{words}");
        }
    }
}
