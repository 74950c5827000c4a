//! Scripted tests of the controller's state machine, one for each rule.

use super::*;

#[test]
fn seed_nodes_become_controller_voters_and_nodes_added_later_become_observers() {
    check!("
        register 1 7
        bootstrap 1,2,3 0
        bootstrap 0,2 2
        bootstrap 3,1,2 2
        bootstrap 1,2,3 2
        nodes
        group 0
        group 1
        group 2
        register 2 99
        register 4 44
        register 4 44
        nodes
        group 0
        hosted 4
        version
    ", @r#"
        register 1 7: rejected: the cluster is not bootstrapped yet
        bootstrap 1,2,3 0: rejected: invalid bootstrap parameters: expected 1 to 16 consumer group coordinators
        bootstrap 0,2 2: rejected: invalid node id 0: expected 1 to 65535
        bootstrap 3,1,2 2: Bootstrapped { cluster_id: 20015998343868 }
        bootstrap 1,2,3 2: Bootstrapped { cluster_id: 20015998343868 }
          node 1 directory unknown native ""
          node 2 directory unknown native ""
          node 3 directory unknown native ""
          0: 1 Voter on 1, 2 Voter on 2, 3 Voter on 3
          1: 65536 Voter on 1, 65537 Voter on 2, 65538 Voter on 3
          2: 65539 Voter on 2, 65540 Voter on 1, 65541 Voter on 3
        register 2 99: Registered { cluster_id: 20015998343868, controller: ReplicaId(2), lost: 0 }
        register 4 44: Registered { cluster_id: 20015998343868, controller: ReplicaId(65542), lost: 0 }
        register 4 44: Registered { cluster_id: 20015998343868, controller: ReplicaId(65542), lost: 0 }
          node 1 directory unknown native ""
          node 2 directory 0000000000000063 native "n2:7420"
          node 3 directory unknown native ""
          node 4 directory 000000000000002c native "n4:7420"
          0: 1 Voter on 1, 2 Voter on 2, 3 Voter on 3, 65542 Observer on 4
          4 hosts 0/65542
          version 4
        "#);
}

#[test]
fn controller_spreads_partitions_evenly_and_rejects_duplicate_topic_ids() {
    check!("
        quiet bootstrap 1,2,3 3
        create orders id=1 p=3
        group 1024
        group 1025
        group 1026
        create orders id=1 p=3
        create orders id=2
        create other id=1
        create logs id=3 p=2 r=2 avoid=2
        group 1027
        group 1028
        topics
        delete orders
        delete orders
        group 1024
        create orders id=4 r=1
        delete orders id=1
        topics
    ", @"
        create orders id=1 p=3: 3 partitions of 3
          1024: 65545 Voter on 1, 65546 Voter on 2, 65547 Voter on 3
          1025: 65548 Voter on 2, 65549 Voter on 1, 65550 Voter on 3
          1026: 65551 Voter on 3, 65552 Voter on 1, 65553 Voter on 2
        create orders id=1 p=3: 3 partitions of 3
        create orders id=2: rejected: topic orders already exists
        create other id=1: rejected: a topic with id 01010101-0101-0101-0101-010101010101 already exists
        create logs id=3 p=2 r=2 avoid=2: 2 partitions of 2
          1027: 65554 Voter on 1, 65555 Voter on 3
          1028: 65556 Voter on 3, 65557 Voter on 1
          logs groups 1027 1028
          orders groups 1024 1025 1026
        delete orders: TopicDeleted { id: 01010101-0101-0101-0101-010101010101 }
        delete orders: rejected: topic orders does not exist
          1024: not found
        create orders id=4 r=1: 1 partitions of 1
        delete orders id=1: rejected: topic orders does not exist
          logs groups 1027 1028
          orders groups 1029
        ");
}

#[test]
fn controller_rejects_commands_with_invalid_arguments() {
    check!("
        quiet bootstrap 1,2,3 1
        create a id=1 r=4
        create a id=1 r=9
        create a id=1 p=1001
        create a id=1 retention.msec=5
        create a id=1 nonsense=5
        create a id=1 retention.ms=soon
        create a id=1 retention.bytes=0
        create a id=1 max.batch.bytes=99999999
        create a id=1 compression=gzip
        topics
        create a id=1 p=4
        alter a p=3
        alter b p=3
        alter a p=5 compression=never
        topics
        block 9
        faulty 7 7
        faulty 1024 7
    ", @r#"
        create a id=1 r=4: rejected: replication factor 4 exceeds the number of nodes (3)
        create a id=1 r=9: rejected: replication factor 9 exceeds the limit of 7
        create a id=1 p=1001: rejected: 1001 partitions exceed the limit of 1000 per topic
        create a id=1 retention.msec=5: rejected: unknown setting "retention.msec": did you mean "retention.ms"?
        create a id=1 nonsense=5: rejected: unknown setting "nonsense"
        create a id=1 retention.ms=soon: rejected: invalid value "soon" for retention.ms
        create a id=1 retention.bytes=0: rejected: invalid value "0" for retention.bytes
        create a id=1 max.batch.bytes=99999999: rejected: invalid value "99999999" for max.batch.bytes
        create a id=1 compression=gzip: rejected: invalid value "gzip" for compression
        create a id=1 p=4: 4 partitions of 3
        alter a p=3: rejected: cannot reduce the partitions of topic a from 4 to 3
        alter b p=3: rejected: topic b does not exist
        alter a p=5 compression=never: rejected: invalid value "never" for compression
          a groups 1024 1025 1026 1027
        block 9: rejected: node 9 is not registered
        faulty 7 7: rejected: Raft group 7 does not exist or was deleted
        faulty 1024 7: rejected: replica 7 of Raft group 1024 does not exist or was removed
        "#);
}

#[test]
fn altering_a_topic_is_atomic_and_idempotent() {
    check!("
        quiet bootstrap 1,2,3 1
        create a id=1 retention.ms=0005 compression=zstd
        topics
        alter a p=2 retention.ms=unlimited compression=default max.batch.bytes=65536
        topics
        version
        alter a p=2 retention.ms=unlimited
        version
    ", @"
        create a id=1 retention.ms=0005 compression=zstd: 1 partitions of 3
          a groups 1024 compression=zstd retention.ms=5
        alter a p=2 retention.ms=unlimited compression=default max.batch.bytes=65536: TopicAltered
          a groups 1024 1025 max.batch.bytes=65536 retention.ms=unlimited
          version 3
        alter a p=2 retention.ms=unlimited: TopicAltered
          version 3
        ");
}

#[test]
fn controller_replaces_the_replicas_of_a_node_whose_disk_was_wiped() {
    check!("
        quiet bootstrap 1,2,3 1
        quiet register 1 11
        quiet register 2 22
        quiet register 3 33
        create a id=1
        group 1024
        register 2 23
        group 0
        group 1024
        hosted 2
        register 2 23
        swapped 1024 65539,65540,65541
        caught-up 1024 65544
        caught-up 1024 65544
        group 1024
        swapped 1024 65540,65541,65544
        swapped 1024 65539,65540,65541
        caught-up 1024 65544
        group 1024
        hosted 2
    ", @"
        create a id=1: 1 partitions of 3
          1024: 65539 Voter on 2, 65540 Voter on 1, 65541 Voter on 3
        register 2 23: Registered { cluster_id: 20015998343868, controller: ReplicaId(65542), lost: 3 }
          0: 1 Voter on 1, 2 Faulty on 2, 65542 Learner on 2, 3 Voter on 3
          1024: 65539 Faulty on 2, 65544 Learner on 2, 65540 Voter on 1, 65541 Voter on 3
          2 hosts 0/65542 1/65543 1024/65544
        register 2 23: Registered { cluster_id: 20015998343868, controller: ReplicaId(65542), lost: 0 }
        swapped 1024 65539,65540,65541: Recorded
        caught-up 1024 65544: Recorded
        caught-up 1024 65544: Recorded
          1024: 65539 Faulty on 2, 65544 CaughtUp on 2, 65540 Voter on 1, 65541 Voter on 3
        swapped 1024 65540,65541,65544: Recorded
        swapped 1024 65539,65540,65541: Recorded
        caught-up 1024 65544: Recorded
          1024: 65544 Voter on 2, 65540 Voter on 1, 65541 Voter on 3
          2 hosts 0/65542 1/65543 1024/65544
        ");
}

#[test]
fn controller_replaces_a_replacement_replica_that_also_becomes_faulty() {
    check!("
        quiet bootstrap 1,2,3 1
        create a id=1
        faulty 1024 65539
        group 1024
        faulty 1024 65542
        group 1024
        caught-up 1024 65543
        faulty 1024 65543
        group 1024
        caught-up 1024 65544
        swapped 1024 65540,65541,65544
        group 1024
    ", @"
        create a id=1: 1 partitions of 3
        faulty 1024 65539: Recorded
          1024: 65539 Faulty on 2, 65542 Learner on 2, 65540 Voter on 1, 65541 Voter on 3
        faulty 1024 65542: Recorded
          1024: 65539 Faulty on 2, 65543 Learner on 2, 65540 Voter on 1, 65541 Voter on 3
        caught-up 1024 65543: Recorded
        faulty 1024 65543: Recorded
          1024: 65539 Faulty on 2, 65543 Faulty on 2, 65544 Learner on 2, 65540 Voter on 1, 65541 Voter on 3
        caught-up 1024 65544: Recorded
        swapped 1024 65540,65541,65544: Recorded
          1024: 65544 Voter on 2, 65540 Voter on 1, 65541 Voter on 3
        ");
}

#[test]
fn raft_group_without_majority_goes_offline_and_keeps_its_replicas() {
    check!("
        quiet bootstrap 1,2,3 1
        quiet register 3 33
        create a id=1
        create single id=2 r=1
        group 1025
        faulty 1024 65539
        faulty 1024 65540
        group 1024
        faulty 1024 65540
        hosted 1
        register 3 34
        group 1024
        group 1025
        hosted 3
    ", @"
        create a id=1: 1 partitions of 3
        create single id=2 r=1: 1 partitions of 1
          1025: 65542 Voter on 3
        faulty 1024 65539: Recorded
        faulty 1024 65540: Recorded
          1024: 65539 Faulty on 2, 65543 Learner on 2, 65540 Faulty on 1, 65541 Voter on 3 OFFLINE
        faulty 1024 65540: Recorded
          1 hosts 0/1 1/65536 1024/65540
        register 3 34: Registered { cluster_id: 20015998343868, controller: ReplicaId(65544), lost: 4 }
          1024: 65539 Faulty on 2, 65543 Learner on 2, 65540 Faulty on 1, 65541 Faulty on 3 OFFLINE
          1025: 65542 Faulty on 3 OFFLINE
          3 hosts 0/65544 1/65545 1024/65541 1025/65542
        ");
}

/// A node that returns with its former data directory brings Raft groups that had lost their majority back online,
/// whether or not a learner had started to replace the node's replica. A replica that was reported as damaged stays
/// lost.
#[test]
fn node_returning_with_its_old_data_brings_raft_groups_back_online() {
    check!("
        quiet bootstrap 1,2,3 1
        quiet register 2 22
        quiet register 3 33
        create a id=1
        create b id=2
        create c id=3
        register 3 34
        caught-up 1026 65552
        faulty 1024 65539
        register 2 23
        group 1024
        group 1025
        group 1026
        quiet register 3 35
        register 3 33
        group 1024
        group 1025
        group 1026
        register 2 22
        group 1024
        group 1026
    ", @"
        create a id=1: 1 partitions of 3
        create b id=2: 1 partitions of 3
        create c id=3: 1 partitions of 3
        register 3 34: Registered { cluster_id: 20015998343868, controller: ReplicaId(65548), lost: 5 }
        caught-up 1026 65552: Recorded
        faulty 1024 65539: Recorded
        register 2 23: Registered { cluster_id: 20015998343868, controller: ReplicaId(65553), lost: 4 }
          1024: 65539 Faulty on 2, 65540 Voter on 1, 65541 Faulty on 3, 65550 Learner on 3 OFFLINE
          1025: 65542 Faulty on 3, 65551 Learner on 3, 65543 Voter on 1, 65544 Faulty on 2 OFFLINE
          1026: 65545 Voter on 1, 65546 Faulty on 2, 65547 Faulty on 3, 65552 CaughtUp on 3 OFFLINE
        register 3 33: Registered { cluster_id: 20015998343868, controller: ReplicaId(65558), lost: 4 }
          1024: 65539 Faulty on 2, 65563 Learner on 2, 65540 Voter on 1, 65541 Voter on 3
          1025: 65542 Voter on 3, 65543 Voter on 1, 65544 Faulty on 2, 65564 Learner on 2
          1026: 65545 Voter on 1, 65546 Faulty on 2, 65547 Faulty on 3, 65552 Faulty on 3 OFFLINE
        register 2 22: Registered { cluster_id: 20015998343868, controller: ReplicaId(65565), lost: 4 }
          1024: 65539 Faulty on 2, 65567 Learner on 2, 65540 Voter on 1, 65541 Voter on 3
          1026: 65545 Voter on 1, 65546 Voter on 2, 65547 Faulty on 3, 65552 Faulty on 3, 65569 Learner on 3
        ");
}

#[test]
fn offline_raft_group_recovers_when_controller_hears_that_its_learner_was_promoted() {
    check!("
        quiet bootstrap 1,2,3 1
        create a id=1
        faulty 1024 65539
        caught-up 1024 65542
        faulty 1024 65540
        group 1024
        swapped 1024 65540,65541,65542
        group 1024
    ", @"
        create a id=1: 1 partitions of 3
        faulty 1024 65539: Recorded
        caught-up 1024 65542: Recorded
        faulty 1024 65540: Recorded
          1024: 65539 Faulty on 2, 65542 CaughtUp on 2, 65540 Faulty on 1, 65541 Voter on 3 OFFLINE
        swapped 1024 65540,65541,65542: Recorded
          1024: 65542 Voter on 2, 65540 Faulty on 1, 65543 Learner on 1, 65541 Voter on 3
        ");
}

/// Three nodes lose their data one after another, before any replacement is reported as a voter. Each gets a new
/// replica id nevertheless.
#[test]
fn wiped_node_never_gets_its_previous_replica_id_in_the_controller_raft_group() {
    check!("
        quiet bootstrap 1,2,3 1
        quiet register 1 11
        quiet register 2 22
        quiet register 3 33
        register 3 34
        caught-up 0 65539
        register 1 12
        group 0
        caught-up 0 65541
        register 2 23
        group 0
    ", @"
        register 3 34: Registered { cluster_id: 20015998343868, controller: ReplicaId(65539), lost: 2 }
        caught-up 0 65539: Recorded
        register 1 12: Registered { cluster_id: 20015998343868, controller: ReplicaId(65541), lost: 2 }
          0: 1 Faulty on 1, 65541 Learner on 1, 2 Voter on 2, 3 Faulty on 3, 65539 CaughtUp on 3 OFFLINE
        caught-up 0 65541: Recorded
        register 2 23: Registered { cluster_id: 20015998343868, controller: ReplicaId(65542), lost: 2 }
          0: 1 Faulty on 1, 65541 CaughtUp on 1, 2 Faulty on 2, 65542 Learner on 2, 3 Faulty on 3, 65539 CaughtUp on 3 OFFLINE
        ");
}

#[test]
fn producer_ids_are_unique_and_prefixed_with_cluster_id() {
    check!("
        block 1
        quiet bootstrap 1 1
        block 1
        block 1
    ", @"
        block 1: rejected: the cluster is not bootstrapped yet
        block 1: ProducerBlock { first: ProducerId(8690465139150815232), count: 1000 }
        block 1: ProducerBlock { first: ProducerId(8690465139150816232), count: 1000 }
        ");

    let mut machine = ControllerMachine::default();
    machine.apply(AT, &bootstrap(&[1], 1).encode(), &mut Vec::new());
    machine.next_producer_block = (1 << limits::PRODUCER_COUNTER_BITS) / limits::PRODUCER_ID_BLOCK - 1;
    let allocate = parse_command("block 1").encode();
    match machine.apply(AT, &allocate, &mut Vec::new()) {
        Reply::ProducerBlock { first, count } => {
            let last = first.0 + i64::try_from(count).unwrap() - 1;
            assert_eq!((first.0 >> 40, last >> 40), (0x34_56_78_9a_bc & 0x7f_ffff, 0x34_56_78_9a_bc & 0x7f_ffff));
        }
        other => panic!("{other:?}"),
    }

    assert_eq!(machine.apply(AT, &allocate, &mut Vec::new()), Reply::Rejected(Rejection::ProducerIdsExhausted));
}

#[test]
fn controller_rejects_topic_that_would_exceed_the_limit_of_replicas_per_node() {
    let mut machine = ControllerMachine::default();
    machine.apply(AT, &bootstrap(&[1], 1).encode(), &mut Vec::new());
    let raise =
        crate::controller::machine::RaiseFeatureLevel { level: highwater_protocol::limits::MANY_REPLICAS_SINCE };
    machine.execute(crate::controller::machine::Command::RaiseFeatureLevel(raise)).unwrap();
    let mut last = String::new();
    for i in 1..=51 {
        last = format_reply(machine.apply(
            AT,
            &parse_command(&format!("create t{i} id={i} p=1000")).encode(),
            &mut Vec::new(),
        ));
    }
    insta::assert_snapshot!(last, @"rejected: node 1 would host more than 51000 replicas");
}

#[test]
fn explicit_topic_settings_override_the_defaults() {
    let mut settings = Settings::default();
    let all = |s: &Settings| (s.retention_ms(Some(5)), s.retention_bytes(None), s.batch_bytes_max(), s.compression());
    assert_eq!(all(&settings), (Some(5), None, limits::BATCH_BYTES_MAX, None));
    for (name, value) in [(RETENTION_MS, "-1"), (RETENTION_BYTES, "7"), (MAX_BATCH_BYTES, "2048"), (COMPRESSION, "lz4")]
    {
        settings.set(name, Some(value)).unwrap();
    }
    assert_eq!(all(&settings), (None, Some(7), 2_048, Some(highwater_protocol::batch::Compression::Lz4)));
}

#[test]
fn leader_balancing_moves_leadership_only_to_preferred_leaders_that_are_alive() {
    use crate::controller::placement::plan_leader_moves;
    let mut machine = ControllerMachine::default();
    for line in ["create a id=1 p=6", "faulty 1024 65539"] {
        if machine.metadata().version == 0 {
            machine.apply(AT, &bootstrap(&[1, 2, 3], 1).encode(), &mut Vec::new());
        }
        machine.apply(AT, &parse_command(line).encode(), &mut Vec::new());
    }

    let metadata = machine.metadata();
    let leaders = (1_024..1_030).map(|group| (GroupId(group), NodeId(if group == 1_029 { 2 } else { 3 }))).collect();
    let moves = |alive: &[u32], moves_max: usize| -> Vec<_> {
        let alive = alive.iter().map(|node| NodeId(*node)).collect();
        let moves = plan_leader_moves(&metadata, &leaders, &alive, moves_max);
        moves.into_iter().map(|m| format!("{}: {} to {}", m.group, m.from, m.to)).collect()
    };

    let preferred: Vec<_> =
        (1_024..1_030).map(|g| metadata.groups[&GroupId(g)].preferred_leader().unwrap().0).collect();
    let transcript =
        format!("{preferred:?}\n{:?}\n{:?}\n{:?}", moves(&[1, 2, 3], 9), moves(&[2, 3], 9), moves(&[1, 2, 3], 1));
    insta::assert_snapshot!(transcript, @r#"
        [2, 3, 1, 2, 3, 1]
        ["1026: 3 to 1", "1027: 3 to 2", "1029: 2 to 1"]
        ["1027: 3 to 2"]
        ["1026: 3 to 1"]
        "#);
}

#[test]
fn retries_and_dead_letters_of_a_group_are_tiered_like_their_originals() {
    let mut machine = ControllerMachine::default();
    machine.apply(AT, &bootstrap(&[1], 1).encode(), &mut Vec::new());
    let raise = RaiseFeatureLevel { level: highwater_protocol::limits::FEATURE_LEVEL };
    machine.execute(Command::RaiseFeatureLevel(raise)).unwrap();

    let topics = [
        ("clicks", false),
        ("orders remote.storage.enable=true", true),
        ("billing.rmq-retry copy.of.clicks=true copy.of.orders=true", true),
        ("billing.rmq-dlq copy.of.orders=true remote.storage.enable=false", false),
        ("ads.rmq-dlq copy.of.clicks=true", false),
        ("failed copy.of.orders=true", true),
    ];
    for (id, (topic, is_tiered)) in (1..).zip(topics) {
        machine.execute(parse_command(&format!("create {topic} id={id} p=1"))).unwrap();
        assert_eq!(machine.metadata().tiering_of(TopicId([id; 16])).is_some(), is_tiered, "{topic}");
    }

    machine.execute(parse_command("delete orders")).unwrap();
    assert!(machine.metadata().tiering_of(TopicId([3; 16])).is_some());
}

#[test]
fn archive_is_forked_once_per_id_and_remembers_deleted_tiered_topics() {
    use crate::controller::machine::{ForgetTopics, ForkArchive};
    use highwater_raft::testing::golden;

    let mut machine = ControllerMachine::default();
    machine.apply(AT, &bootstrap(&[1], 1).encode(), &mut Vec::new());
    let raise = RaiseFeatureLevel { level: highwater_protocol::limits::FEATURE_LEVEL };
    machine.execute(Command::RaiseFeatureLevel(raise)).unwrap();

    for line in ["create a remote.storage.enable=true id=1 p=1", "create b id=2 p=1", "delete a", "delete b"] {
        machine.execute(parse_command(line)).unwrap();
    }
    let from = machine.metadata().cluster_id.unwrap();
    let forks = [1_000, 2_000].map(|to| Command::ForkArchive(ForkArchive { from, to }));
    forks.iter().for_each(|fork| drop(machine.execute(fork.clone())));

    assert!(machine.metadata().archive_ids().eq([1_000, from]));
    assert!(machine.metadata().archive.deleted.iter().eq([&TopicId([1; 16])]));
    golden("machines/controller-fork-command.hex", &forks[0].encode().body);
    golden("machines/controller-fork-checkpoint-v2.hex", &machine.checkpoint());

    let forget = Command::ForgetTopics(ForgetTopics { topics: [TopicId([1; 16])].into() });
    golden("machines/controller-forget-command.hex", &forget.encode().body);
    machine.execute(forget).unwrap();
    assert!(machine.metadata().archive.deleted.is_empty());
}
