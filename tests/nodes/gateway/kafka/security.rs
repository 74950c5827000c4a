//! Tests of Kafka's requests for ACLs, SCRAM credentials and quotas, and of throttling.

use super::{codes::*, fixture::*};
use highwater_broker::security::auth::Channel;
use highwater_gateway::kafka::wire::{
    self, alter_user_scram_credentials_request::*, create_acls_request::AclCreation,
    delete_acls_request::DeleteAclsFilter, message,
};
use highwater_protocol::{clock, sasl::scram, types::security::ScramMechanism};

/// An ACL that allows reading topics; pattern type 3 is literal and 4 prefixed.
pub(super) fn acl(principal: &str, topic: &str, resource_pattern_type: i8) -> AclCreation {
    message!(AclCreation {
        resource_type: 2,
        resource_name: topic.into(),
        resource_pattern_type,
        principal: principal.into(),
        host: "*".into(),
        operation: 3,
        permission_type: 3,
    })
}

pub(super) fn any_acl() -> DeleteAclsFilter {
    message!(DeleteAclsFilter {
        resource_type_filter: 1,
        resource_name_filter: None,
        pattern_type_filter: 1,
        principal_filter: None,
        host_filter: None,
        operation: 1,
        permission_type: 1,
    })
}

/// Sets the password `secret`; mechanism 1 is SCRAM-SHA-256 and 2 is SCRAM-SHA-512.
pub(super) fn password(user: &str, mechanism: i8) -> ScramCredentialUpsertion {
    let hash = if mechanism == 1 { ScramMechanism::Sha256 } else { ScramMechanism::Sha512 };
    let salt = b"sixteen bytes...";
    let salted_password = scram::salt_password(hash, b"secret", salt, 4_096).into();
    message!(ScramCredentialUpsertion {
        name: user.into(),
        mechanism,
        iterations: 4_096,
        salt: salt.to_vec().into(),
        salted_password,
    })
}

impl Connection {
    pub(super) async fn create_acls(&mut self, creations: Vec<AclCreation>) -> Vec<i16> {
        let response = self.request(3, message!(wire::CreateAclsRequest { creations })).await;
        response.results.iter().map(|result| result.error_code).collect()
    }

    /// Returns the error code, and each matching pattern as `NAME/PATTERN TYPE: PRINCIPAL...`.
    pub(super) async fn describe_acls(&mut self, filter: DeleteAclsFilter) -> (i16, Vec<String>) {
        let request = message!(wire::DescribeAclsRequest {
            resource_type_filter: filter.resource_type_filter,
            resource_name_filter: filter.resource_name_filter,
            pattern_type_filter: filter.pattern_type_filter,
            principal_filter: filter.principal_filter,
            host_filter: filter.host_filter,
            operation: filter.operation,
            permission_type: filter.permission_type,
        });
        let response = self.request(3, request).await;
        let describe = |it: &wire::describe_acls_response::DescribeAclsResource| {
            let principals: Vec<_> = it.acls.iter().map(|acl| acl.principal.as_str()).collect();
            format!("{}/{}: {}", it.resource_name, it.pattern_type, principals.join(" "))
        };
        (response.error_code, response.resources.iter().map(describe).collect())
    }

    /// Sets a quota of an entity, whose parts are types and names; `None` removes the quota.
    pub(super) async fn set_quota(&mut self, entity: &[(&str, Option<&str>)], key: &str, value: Option<f64>) -> i16 {
        use wire::alter_client_quotas_request::*;
        let part = |(entity_type, name): &(&str, Option<&str>)| {
            message!(EntityData { entity_type: (*entity_type).into(), entity_name: name.map(Into::into) })
        };
        let ops = vec![message!(OpData { key: key.into(), value: value.unwrap_or(0.0), remove: value.is_none() })];
        let entries = vec![message!(EntryData { entity: entity.iter().map(part).collect(), ops })];
        self.request(1, message!(AlterClientQuotasRequest { entries })).await.entries[0].error_code
    }

    /// Returns the sorted values of the quotas that match components of type, match type and name.
    async fn quotas(&mut self, filter: &[(&str, i8, Option<&str>)], strict: bool) -> Vec<String> {
        use wire::describe_client_quotas_request::*;
        let component = |&(entity_type, match_type, name): &(&str, i8, Option<&str>)| {
            message!(ComponentData { entity_type: entity_type.into(), match_type, match_: name.map(Into::into) })
        };
        let components = filter.iter().map(component).collect();
        let response = self.request(1, message!(DescribeClientQuotasRequest { components, strict })).await;
        let values = response.entries.iter().flatten().flat_map(|entry| &entry.values);
        let mut values: Vec<_> = values.map(|it| it.value.to_string()).collect();
        values.sort();
        values
    }

    /// Returns each user's error code and mechanisms, as `USER CODE [MECHANISM...]`.
    async fn credentials(&mut self, users: Option<&[&str]>) -> Vec<String> {
        use wire::describe_user_scram_credentials_request::*;
        let users = users.map(|users| users.iter().map(|name| message!(UserName { name: (*name).into() })).collect());
        let results = self.request(0, message!(DescribeUserScramCredentialsRequest { users })).await.results;
        let describe = |it: &wire::describe_user_scram_credentials_response::DescribeUserScramCredentialsResult| {
            let mechanisms: Vec<_> = it.credential_infos.iter().map(|info| info.mechanism).collect();
            format!("{} {} {mechanisms:?}", it.user, it.error_code)
        };
        results.iter().map(describe).collect()
    }
}

#[test]
fn kafka_acl_requests_create_find_and_delete_acls_with_a_result_for_each_item() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        let mut for_tokens = acl("User:bob", "x", 3);
        for_tokens.resource_type = 6;
        let valid =
            [acl("User:alice", "a-", 4), acl("User:bob", "a-", 4), acl("User:*", "a-1", 3), acl("User:bob", "*", 3)];
        let invalid = [acl("Role:admins", "x", 3), acl("User:bob", "x", 2), acl("User:bob", "", 3), for_tokens];
        assert_eq!(kafka.create_acls([valid, invalid].concat()).await, [[0; 4], [INVALID_REQUEST; 4]].concat());

        let filter = |pattern_type, name: Option<&str>, principal: Option<&str>| {
            let mut filter = any_acl();
            filter.pattern_type_filter = pattern_type;
            filter.resource_name_filter = name.map(Into::into);
            filter.principal_filter = principal.map(Into::into);
            filter
        };
        let all = ["*/3: User:bob", "a-1/3: User:*", "a-/4: User:alice User:bob"];
        assert_eq!(kafka.describe_acls(any_acl()).await.1, all);
        assert_eq!(kafka.describe_acls(filter(2, Some("a-2"), None)).await.1, [all[0], all[2]]);
        assert_eq!(kafka.describe_acls(filter(3, Some("a-"), None)).await, (0, vec![]));
        assert_eq!(kafka.describe_acls(filter(1, None, Some("Group:bob"))).await, (0, vec![]));

        let filters = vec![filter(0, None, None), filter(1, None, Some("User:bob")), filter(1, None, Some("bob"))];
        let results = kafka.request(3, message!(wire::DeleteAclsRequest { filters })).await.filter_results;
        let results: Vec<_> = results.iter().map(|it| (it.error_code, it.matching_acls.len())).collect();
        assert_eq!(results, [(INVALID_REQUEST, 0), (0, 2), (0, 0)]);
        assert_eq!(kafka.describe_acls(any_acl()).await.1, [all[1], "a-/4: User:alice"]);
    });
}

#[test]
fn kafka_scram_requests_change_the_credentials_of_each_user_entirely_or_not_at_all() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        let mut weak = password("carol", 2);
        weak.iterations = 4_095;
        let mut unknown = weak.clone();
        (unknown.name, unknown.mechanism) = ("erin".into(), 3);
        let valid = [("alice", 1), ("alice", 2), ("bob", 1), ("bob", 1), ("carol", 1)];
        let upsertions = valid.map(|(user, mechanism)| password(user, mechanism)).into_iter().chain([weak, unknown]);
        let deletion = |user: &str| vec![message!(ScramCredentialDeletion { name: user.into(), mechanism: 1 })];

        let request = message!(AlterUserScramCredentialsRequest {
            upsertions: upsertions.collect(),
            deletions: deletion("dave")
        });
        let codes: Vec<_> = kafka.request(0, request).await.results.iter().map(|it| it.error_code).collect();
        assert_eq!(
            codes,
            [0, DUPLICATE_RESOURCE, UNACCEPTABLE_CREDENTIAL, RESOURCE_NOT_FOUND, UNSUPPORTED_SASL_MECHANISM]
        );
        assert_eq!(kafka.credentials(None).await, ["alice 0 [1, 2]"]);

        kafka.request(0, message!(AlterUserScramCredentialsRequest { deletions: deletion("alice") })).await;
        let described = kafka.credentials(Some(&["alice", "carol", "bob", "bob"])).await;
        assert_eq!(described, ["alice 0 [2]", "carol 91 []", "bob 92 []"]);
    });
}

#[test]
fn kafka_quota_requests_set_find_and_remove_quotas_of_users_and_client_ids() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        let (alice, shop) = (("user", Some("alice")), ("client-id", Some("shop")));
        let key = "producer_byte_rate";
        for (entity, value) in [(&[alice][..], 1e6), (&[alice, shop], 2e6), (&[("user", None)], 3e6), (&[shop], 4e6)] {
            assert_eq!(kafka.set_quota(entity, key, Some(value)).await, 0);
        }
        for absent in ["request_percentage", "controller_mutation_rate"] {
            assert_eq!(kafka.set_quota(&[alice], absent, None).await, 0, "{absent}");
        }
        for (entity, key, value) in [
            (&[alice][..], "request_percentage", 50.0),
            (&[alice], key, 0.5),
            (&[alice], key, f64::NAN),
            (&[alice, alice], key, 1.0),
            (&[("ip", Some("127.0.0.1"))], key, 1.0),
            (&[], key, 1.0),
        ] {
            assert_eq!(kafka.set_quota(entity, key, Some(value)).await, INVALID_REQUEST, "{entity:?} {key} {value}");
        }

        assert_eq!(kafka.quotas(&[], false).await.len(), 4);
        assert_eq!(kafka.quotas(&[("user", 0, Some("alice"))], false).await, ["1000000", "2000000"]);
        assert_eq!(kafka.quotas(&[("user", 1, None)], true).await, ["3000000"]);
        assert_eq!(kafka.quotas(&[("user", 2, None)], true).await, ["1000000", "3000000"]);
        assert!(kafka.quotas(&[("ip", 2, None)], false).await.is_empty());

        assert_eq!(kafka.set_quota(&[shop, alice], key, None).await, 0);
        assert_eq!(kafka.quotas(&[("client-id", 2, None)], false).await, ["4000000"]);
    });
}

#[test]
fn kafka_client_over_its_quota_gets_a_throttle_time_and_is_held_if_it_ignores_it() {
    on_one_node(async |fixture| {
        let everybody = [("user", None)];
        let mut admin = fixture.connect();
        admin.set_quota(&everybody, "producer_byte_rate", Some(10_000.0)).await;
        admin.set_quota(&everybody, "consumer_byte_rate", Some(5_000.0)).await;
        let connect = || fixture.connect_with(anonymous(), Channel::Plaintext, false);

        // Each request has its own connection, which must not be a way around the quota.
        let batch = records(&"x".repeat(1_200));
        let started = clock::now();
        let mut throttle_ms = 0;
        for _ in 0..20 {
            let mut kafka = connect();
            let request = kafka.produce_request(12, &[(ORDERS_0, batch.clone())]);
            throttle_ms = kafka.request(12, request).await.throttle_time_ms;
        }
        let expected_s = (20 * batch.len() / 10_000) as u64;
        assert!(started.elapsed().as_secs().abs_diff(expected_s) <= 3 && throttle_ms > 0, "{:?}", started.elapsed());

        let mut kafka = connect();
        let request = kafka.fetch_request(12, &[(ORDERS_0, 0)]);
        assert!(kafka.request(12, request.clone()).await.throttle_time_ms > 0);
        assert_eq!(contents(&kafka.send_fetch(12, request).await), [""]);

        admin.set_quota(&everybody, "request_rate", Some(1.0)).await;
        sleep_ms(1_000).await;
        let started = clock::now();
        for version in 0..=12 {
            throttle_ms = kafka.request(version, wire::MetadataRequest::default()).await.throttle_time_ms;
        }
        assert!(started.elapsed().as_secs() >= 9 && throttle_ms > 0, "{:?}", started.elapsed());
    });
}
