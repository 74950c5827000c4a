//! Loss of rights while requests wait, and nodes that have missed it.

use super::*;
use Operation::Read;
use ResourceType::{Group, Topic};
use highwater_broker::security::auth::Resource;
use highwater_protocol::{
    api::{Code, ErrorCode},
    sasl,
    types::security::{ScramCredential, ScramMechanism, Token, Verifier},
};
use tokio::time::{sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);

/// Starts a fetch, a subscription and an acquire on an empty topic, each on a stream of its own.
async fn start_waiting(fixture: &Fixture, caller: Caller, name: &str, id: TopicId) -> Vec<NativeClient> {
    let client = fixture.connect(fixture.0.leader(&topic(name), 0).await, caller).await;
    let requests: [Message; 3] = [
        api::Fetch { wait_ms_max: 30_000, bytes_min: 1, partitions: from_start(id), ..Default::default() }.into(),
        api::Subscribe {
            partitions: from_start(id),
            records: 1,
            bytes: 1 << 20,
            filter: String::new(),
            accepts_gaps: false,
        }
        .into(),
        acquire(group("jobs"), id, 30_000).into(),
    ];

    let mut streams = Vec::new();
    for request in requests {
        let mut stream = client.open_stream().await;
        stream.send(request, None).await;
        streams.push(stream);
    }
    streams.push(client);
    assert_waiting(&mut streams).await;
    streams
}

async fn assert_waiting(streams: &mut [NativeClient]) {
    sleep(SECOND).await;
    for stream in streams {
        let received = stream.stream.receiver.receive().now_or_never();
        assert!(received.is_none(), "the request should wait: {received:?}");
    }
}

async fn assert_denied_within_a_second(streams: &mut [NativeClient]) {
    let all = async {
        for stream in &mut streams[..3] {
            let response = stream.receive().await.message;
            assert!(is_denial(&response), "{response:?}");
        }
    };
    timeout(SECOND, all).await.expect("waiting requests should end within a second");
}

#[test]
fn deleting_an_acl_ends_the_waiting_requests_that_depend_on_it_and_no_others() {
    on_cluster(3, async |fixture| {
        let orders = fixture.create_topic("orders", "jobs").await;
        let refunds = fixture.create_topic("refunds", "jobs").await;
        let acls = [("orders", Topic), ("refunds", Topic), ("jobs", Group)];
        fixture.change(acls.map(|(name, resource_type)| allow("alice", Read, resource_type, name))).await;

        let mut legacy = start_waiting(&fixture, anonymous(), "orders", orders).await;
        let mut revoked = start_waiting(&fixture, user("alice"), "orders", orders).await;
        let mut kept = start_waiting(&fixture, user("alice"), "refunds", refunds).await;

        fixture.change([ENFORCE]).await;
        assert_denied_within_a_second(&mut legacy).await;
        assert_waiting(&mut revoked).await;

        fixture.change([SecurityChange::DeleteAcl(acl("alice", Read, Topic, "orders"))]).await;
        assert_denied_within_a_second(&mut revoked).await;
        assert_waiting(&mut kept).await;
    });
}

#[test]
fn deleting_an_acl_of_a_consumer_group_ends_a_waiting_heartbeat() {
    on_cluster(1, async |fixture| {
        fixture.create_topic("orders", "jobs").await;
        fixture.change([allow("alice", Read, Topic, "orders"), allow("alice", Read, Group, "billing"), ENFORCE]).await;

        let alice = user("alice");
        let joined = fixture.request(&alice, join(group("billing"), topic("orders"))).await;
        let Ok(Message::Joined(api::Joined { member, .. })) = joined else { panic!("{joined:?}") };
        let mut heartbeat = api::Heartbeat {
            group: group("billing"),
            member,
            generation: Default::default(),
            owned: Vec::new(),
            wait_ms: 20_000,
        };
        let waiting = loop {
            let mut response = Box::pin(fixture.request(&alice, heartbeat.clone()));
            let Ok(response) = timeout(SECOND, &mut response).await else { break response };
            let Ok(Message::HeartbeatAnswer(answer)) = response else { panic!("{response:?}") };
            let owned = |it: &api::AssignedPartition| api::OwnedPartition {
                topic: it.topic,
                partition: it.partition,
                delivered_offset: 0,
            };
            heartbeat.generation = answer.generation;
            heartbeat.owned = answer.assigned.iter().map(owned).collect();
            sleep(Duration::from_millis(10)).await;
        };

        fixture.change([SecurityChange::DeleteAcl(acl("alice", Read, Group, "billing"))]).await;
        assert_eq!(timeout(SECOND, waiting).await.unwrap().unwrap_err().error_code(), ErrorCode::GROUP_DENIED);
    });
}

#[test]
fn login_ends_on_every_node_when_its_credential_or_user_is_revoked_and_not_before() {
    on_cluster(3, async |fixture| {
        let mechanism = ScramMechanism::Sha256;
        let name = || "alice".parse().unwrap();
        let password = |byte| {
            let (salt, stored_key, server_key) = (Verifier(vec![1]), Verifier(vec![byte; 32]), Verifier(vec![3; 32]));
            let credential = ScramCredential { mechanism, iterations: 4_096, salt, stored_key, server_key };
            SecurityChange::SetCredential { user: name(), credential }
        };
        let (id, text) = sasl::token::generate();
        let token =
            Token { id, user: name(), hash: sasl::token::hash(&text), expires_at_ms: None, description: "".into() };
        let disable = |disabled| SecurityChange::SetDisabled { user: name(), disabled };

        // Whether each change ends a login by password, by token and by certificate.
        for (changes, expected) in [
            (vec![password(1), allow("bob", Read, Topic, "orders")], [false, false, false]),
            (vec![password(2)], [true, false, false]),
            (vec![SecurityChange::DeleteCredential { user: name(), mechanism }], [true, false, false]),
            (vec![SecurityChange::RevokeToken(id)], [false, true, false]),
            (vec![SecurityChange::DeleteUser(name())], [true, true, false]),
            (vec![SecurityChange::DeleteUser(name()), password(1)], [true, true, false]),
            (vec![disable(true)], [true, true, true]),
            (vec![disable(true), SecurityChange::DeleteUser(name())], [true, true, true]),
        ] {
            fixture.change([disable(false), password(1), SecurityChange::CreateToken(token.clone())]).await;
            sleep(SECOND).await;
            let security = fixture.broker(NODE_1, anonymous()).security().unwrap();
            let (_, version) = security.credential(&name(), mechanism).unwrap();
            let proofs = [Proof::Password { mechanism, version }, Proof::Token(id), Proof::Certificate];
            let revoked = proofs.map(|proof| fixture.broker(NodeId(3), logged_in("alice", proof)).revoked());
            let revoked = revoked.map(tokio::task::spawn_local);

            sleep(SECOND).await;
            fixture.change(changes.clone()).await;
            sleep(SECOND).await;
            assert_eq!(revoked.each_ref().map(|task| task.is_finished()), expected, "{changes:?}");
        }

        let error = fixture.request(&user("alice"), api::Metadata::default()).await.unwrap_err();
        assert_eq!(error.error_code(), ErrorCode::LOGIN_REVOKED, "even a gateway that ignores `revoked` is safe");

        let expiring = logged_in_until("bob", Proof::Certificate, Some(fixture.0.now_ms() + 5_000));
        let mut revoked = Box::pin(fixture.broker(NODE_1, expiring).revoked());
        assert!(timeout(4 * SECOND, &mut revoked).await.is_err());
        assert_eq!(timeout(2 * SECOND, revoked).await.unwrap().error_code(), ErrorCode::LOGIN_REVOKED);
    });
}

#[test]
fn restarted_node_denies_everything_until_it_has_caught_up_with_the_controller() {
    on_cluster(3, async |fixture| {
        let node = NodeId(3);
        fixture.change([allow("alice", Read, Topic, "orders"), ENFORCE]).await;
        sleep(SECOND).await;
        fixture.0.lose_power(node);
        sleep(5 * SECOND).await;
        fixture.change([SecurityChange::DeleteAcl(acl("alice", Read, Topic, "orders"))]).await;

        fixture.0.isolate(node);
        fixture.0.start(node).await;
        sleep(5 * SECOND).await;
        let check = || fixture.broker(node, user("alice")).check(Read, Resource::Topic("orders")).unwrap_err().code;
        assert_eq!(check(), Code::NotReady);
        assert_eq!(fixture.broker(node, anonymous()).assumed_security_mode(), SecurityMode::Enforce);
        let repair = fixture.broker(node, anonymous()).handle_request(api::PlanRepair {}.into()).await;
        assert_eq!(repair.unwrap_err().code, Code::NotReady);
        assert_eq!(fixture.broker(node, Caller::in_process()).check(Operation::Alter, Resource::Cluster), Ok(()));

        fixture.0.heal();
        let caught_up = async {
            while check() == Code::NotReady {
                sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(30 * SECOND, caught_up).await.unwrap();
        assert_eq!(check(), Code::Denied);
    });
}

#[test]
fn node_that_is_cut_off_serves_on_its_acls_for_a_bounded_time() {
    on_cluster(3, async |fixture| {
        let (node, bound) = (NodeId(3), Duration::from_millis(highwater_protocol::limits::PERMISSIONS_AGE_MS_MAX));
        fixture.change([allow("alice", Read, Topic, "orders"), ENFORCE]).await;
        let check = |node, operation| {
            fixture.broker(node, user("alice")).check(operation, Resource::Topic("orders")).map_err(|error| error.code)
        };
        sleep(2 * bound).await;

        fixture.0.isolate(node);
        sleep(bound / 2).await;
        assert_eq!(check(node, Read), Ok(()));
        sleep(bound / 2).await;
        assert_eq!(check(node, Read), Err(Code::NotReady));
        assert_eq!((check(node, Operation::Describe), check(NODE_1, Read)), (Ok(()), Ok(())));

        fixture.0.heal();
        sleep(10 * SECOND).await;
        assert_eq!(check(node, Read), Ok(()));
    });
}

#[test]
fn restarted_node_of_a_cluster_without_security_needs_no_controller_to_admit_clients() {
    on_cluster(3, async |fixture| {
        let node = NodeId(3);
        fixture.0.kill(node);
        fixture.0.isolate(node);
        fixture.0.start(node).await;
        assert_eq!(fixture.broker(node, anonymous()).check(Operation::Alter, Resource::Cluster), Ok(()));
    });
}

#[test]
fn any_survivor_of_a_cluster_without_security_admits_clients_after_a_restart() {
    // Without a checkpoint of the controller, a node does not know the others, and so cannot tell that it is isolated.
    let cases = [(10, 25), (120, 5)].into_iter().flat_map(|times| [1, 2, 3].map(|node| (NodeId(node), times)));
    for (survivor, (uptime, wait)) in cases {
        on_cluster(3, async move |fixture| {
            sleep(uptime * SECOND).await;
            fixture.0.nodes().for_each(|node| fixture.0.kill(node));
            fixture.0.start(survivor).await;
            sleep(wait * SECOND).await;
            assert_eq!(fixture.broker(survivor, anonymous()).check(Operation::Alter, Resource::Cluster), Ok(()));
        });
    }
}

#[test]
fn node_that_was_cut_off_does_not_submit_the_request_of_an_administrator_that_was_revoked_meanwhile() {
    on_cluster(3, async |fixture| {
        let node = NodeId(3);
        let grant = SecurityChange::CreateAcl(cluster_admin("alice"));
        fixture.change([grant.clone(), ENFORCE]).await;
        sleep(SECOND).await;
        fixture.0.isolate(node);
        sleep(3 * SECOND).await;
        fixture.change([SecurityChange::DeleteAcl(cluster_admin("alice"))]).await;

        let request = api::AlterSecurity { changes: vec![grant] }.into();
        let pending = tokio::task::spawn_local(fixture.broker(node, user("alice")).handle_request(request));
        sleep(2 * SECOND).await;
        fixture.0.heal();
        assert_eq!(pending.await.unwrap().unwrap_err().error_code(), ErrorCode::CLUSTER_DENIED);
    });
}

#[test]
fn waiting_metadata_request_fails_instead_of_reporting_no_topics_when_its_caller_cannot_be_authorized() {
    on_cluster(1, async |fixture| {
        let broker = fixture.broker(NODE_1, user("alice"));
        let response = broker.clone().handle_request(api::Metadata::default().into()).await;
        let Ok(Message::MetadataAnswer(known)) = response else { panic!("{response:?}") };
        let request = api::Metadata { wait_ms: 2_000, last_change_count: known.change_count, ..Default::default() };

        let mut waiting = Box::pin(broker.handle_request(request.into()));
        assert!(timeout(SECOND, &mut waiting).await.is_err());
        fixture.change([SecurityChange::SetDisabled { user: "alice".parse().unwrap(), disabled: true }]).await;
        assert_eq!(waiting.await.unwrap_err().error_code(), ErrorCode::LOGIN_REVOKED);
    });
}
