//! Tests of each feature of a work queue in isolation, with the leader killed midway.

use super::*;
use crate::{
    api::EXPIRY_HEADER,
    client::{AdminError, RequestError},
};

fn numbers(jobs: &[Job]) -> Vec<u32> {
    jobs.iter().map(|job| number(&job.record)).collect()
}

/// Runs a test in two queue modes: `any`, whose leases only the leader knows, and `keyed`, whose leases are in the log.
fn in_both_modes(queue: &str, records: u32, test: impl AsyncFn(&TestCluster, &Client)) {
    for mode in ["any", "keyed"] {
        TestCluster::builder().seed(40).run(async |cluster| {
            eprintln!("mode {mode}");
            test(&cluster, &begin(&cluster, 1, &format!("mode={mode} {queue}"), records).await).await;
        });
    }
}

#[test]
fn a_batch_is_accepted_together_by_the_next_leader_and_browsing_leases_nothing() {
    in_both_modes("", 7, async |cluster, client| {
        let mut taken = worker(client, 5).await;
        let oldest = next(&mut taken).await;
        let batch = taken.batch(3).await.unwrap().unwrap();
        assert_eq!(numbers(&batch), [1, 2, 3]);

        let closed = taken.close();
        replace_leader(cluster).await;
        Job::done_all(batch).await.unwrap();
        oldest.give_back().await.unwrap();
        closed.await;

        let mut browse = client.browse(&workers(), &jobs()).await.unwrap();
        let mut left = Vec::new();
        replace_leader(cluster).await;
        while let Some(records) = browse.next().await.unwrap() {
            left.extend(records.iter().map(number));
        }
        assert_eq!(left, [0, 4, 5, 6]);

        let state = state(client).await;
        assert_eq!((state.accepted, state.leased, state.attempts), (3, 0, 0));
        assert_eq!(take(client, 4).await, left);
    });
}

#[test]
fn a_release_keeps_its_delay_and_its_attempts_and_a_reject_its_reason() {
    in_both_modes("attempts=2", 2, async |cluster, client| {
        let mut jobs = worker(client, 2).await;
        let released = next(&mut jobs).await;
        let rejected = next(&mut jobs).await;
        let begun = cluster.now_ms();
        released.fail(Failure::again("later").after(Duration::from_secs(8))).await.unwrap();
        rejected.fail(Failure::dead("permanent failure")).await.unwrap();

        replace_leader(cluster).await;
        let again = next(&mut jobs).await;
        assert_eq!((number(&again.record), again.record.attempt, again.record.redelivered), (0, 2, true));
        assert!((8_000..10_000).contains(&(cluster.now_ms() - begun)), "{} ms", cluster.now_ms() - begun);
        again.fail(Failure::again("failed again")).await.unwrap();

        replace_leader(cluster).await;
        state_when(client, |state| state.dead == 2).await;
        let letters = dead_letters(client).await;
        let said: Vec<_> = letters.iter().map(|letter| facts(letter, &["offset", "attempts", "reason"])).collect();
        assert_eq!(said, [["1", "1", "permanent failure"], ["0", "2", "failed again"]]);
    });
}

#[test]
fn a_record_past_its_own_time_to_live_reaches_no_worker() {
    in_both_modes("", 0, async |cluster, client| {
        let producer = client.producer().build();
        let now = cluster.now_ms();
        for (n, ttl_ms) in [300, 60_000, 300, 300, 60_000].into_iter().enumerate() {
            drop(producer.send(Record::new(jobs(), n.to_string()).key("k").expires_at(now + ttl_ms)).await.unwrap());
        }
        producer.close().await.unwrap();

        replace_leader(cluster).await;
        assert_eq!(take(client, 1).await, [1]);
        next(&mut worker(client, 1).await).await.fail(Failure::dead("permanent failure")).await.unwrap();
        let state = state_when(client, |state| state.unsettled == 0).await;
        assert_eq!((state.accepted, state.expired, state.dead), (1, 3, 1));
        let headers = dead_letters(client).await.remove(0).headers;
        assert!(headers.iter().all(|header| header.name != EXPIRY_HEADER), "a dead letter should not keep its expiry");
    });
}

#[test]
fn an_exclusive_lease_is_extended_while_its_worker_lives_and_handed_over_when_it_expires() {
    TestCluster::builder().seed(41).run(|cluster| async move {
        let client = begin(&cluster, 1, "mode=exclusive lease=4s backoff=0", 2).await;
        let first = cluster.client().await;
        let mut held = next(&mut worker(&first, 1).await).await;
        let mut second = worker(&client, 5).await;

        replace_leader(&cluster).await;
        assert!(timeout(Duration::from_secs(9), held.lost()).await.is_err(), "the lease should be renewed");

        first.close();
        replace_leader(&cluster).await;
        assert!(all_there(&mut second).await.is_empty(), "the new leader should honour the lease");
        for expected in [(0, 2), (1, 1)] {
            let job = next(&mut second).await;
            assert_eq!((number(&job.record), job.record.attempt), expected);
            job.done().await.unwrap();
        }
    });
}

#[test]
fn a_worker_that_is_cut_off_ends_its_job_before_the_key_goes_to_another() {
    TestCluster::builder().seed(42).run(|cluster| async move {
        let client = begin(&cluster, 1, "mode=keyed lease=3s backoff=0", 1).await;
        let mut job = next(&mut worker(&client, 1).await).await;
        cluster.deafen_clients(BOUND);
        timeout(Duration::from_millis(3_002), job.lost()).await.expect("the job should be lost when its lease expires");
        // A second call resolves too.
        job.lost().await;
    });
}

#[test]
fn a_job_that_came_late_ends_with_its_lease() {
    TestCluster::builder().seed(42).run(|cluster| async move {
        let client = begin(&cluster, 1, "mode=keyed lease=3s backoff=0", 2).await;
        let leader = cluster.leader(&jobs(), 0).await;
        let mut worker = worker(&client, 1).await;
        let first = next(&mut worker).await;
        // The second job arrives just after a round of renewals.
        tokio::time::sleep(Duration::from_millis(300)).await;
        first.done().await.unwrap();
        cluster.lag_clients(leader, Duration::from_millis(2_800));
        let mut late = next(&mut worker).await;
        cluster.deafen_clients(BOUND);
        timeout(Duration::from_millis(202), late.lost()).await.expect("the job should be lost when its lease expires");
    });
}

#[test]
fn a_job_ends_with_its_lease_though_its_client_knows_an_earlier_mode() {
    TestCluster::builder().seed(42).run(|cluster| async move {
        let client = begin(&cluster, 1, "lease=3s", 2).await;
        let mut worker = worker(&client, 1).await;
        let first = next(&mut worker).await;
        let keyed = vec![("queue.workers".into(), Some("mode=keyed lease=3s".into()))];
        cluster.client().await.admin().alter_topic(&jobs(), keyed, 0).await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        first.done().await.unwrap();
        let mut job = next(&mut worker).await;
        cluster.deafen_clients(BOUND);
        timeout(Duration::from_millis(3_002), job.lost()).await.expect("the job should be lost when its lease expires");
    });
}

#[test]
fn a_job_that_became_a_dead_letter_behind_its_workers_back_is_not_done() {
    TestCluster::builder().seed(49).run(|cluster| async move {
        let client = begin(&cluster, 1, "mode=keyed lease=3s attempts=1", 1).await;
        let mut job = next(&mut worker(&client, 1).await).await;
        cluster.deafen_clients(Duration::from_secs(4));
        job.lost().await;
        state_when(&client, |state| state.dead == 1).await;
        assert!(matches!(job.done().await, Err(WorkError::Lost { offset: 0, .. })));
    });
}

#[test]
fn a_purge_finds_the_next_leader_when_the_dial_to_the_last_is_never_answered() {
    TestCluster::builder().seed(50).run(|cluster| async move {
        let client = begin(&cluster, 1, "", 3).await;
        let leader = cluster.leader(&jobs(), 0).await;
        cluster.kill(leader);
        cluster.part_clients(leader);
        assert_eq!(client.admin().purge_queue(&workers(), &jobs(), 0, vec![(0, 2)]).await, Ok(2));
    });
}

#[test]
fn a_purge_whose_answer_is_late_has_an_unknown_outcome() {
    TestCluster::builder().seed(50).run(|cluster| async move {
        let client = begin(&cluster, 1, "", 3).await;
        cluster.lag_clients(cluster.leader(&jobs(), 0).await, BOUND);
        let purged = client.admin().purge_queue(&workers(), &jobs(), 0, vec![(0, 2)]).await;
        assert!(matches!(purged, Err(AdminError::Request(RequestError::TimedOut { .. }))), "{purged:?}");
    });
}

#[test]
fn a_new_queue_and_a_new_leader_bury_within_two_seconds() {
    TestCluster::builder().seed(50).run(|cluster| async move {
        let client = begin(&cluster, 1, "", 2).await;
        let mut jobs = worker(&client, 1).await;
        for dead in 1..=2 {
            next(&mut jobs).await.fail(Failure::dead("poison")).await.unwrap();
            timeout(Duration::from_secs(2), state_when(&client, |state| state.dead == dead)).await.unwrap();
            replace_leader(&cluster).await;
        }
    });
}

#[test]
fn in_mode_failover_one_worker_gets_all_until_it_goes_away_or_takes_no_more() {
    TestCluster::builder().seed(43).run(|cluster| async move {
        let client = begin(&cluster, 1, "mode=failover lease=6s", 10).await;
        let first = cluster.client().await;
        let mut active = worker(&first, 1).await;
        let mut job = next(&mut active).await;
        let mut standby = worker(&client, 5).await;

        replace_leader(&cluster).await;
        for n in 1..10 {
            job.done().await.unwrap();
            job = next(&mut active).await;
            assert_eq!(number(&job.record), n);
        }
        job.done().await.unwrap();

        first.close();
        produce(&client, 10..12).await;
        let taken = all_there(&mut standby).await;
        assert_eq!(numbers(&taken), [10], "the standby should take over when the active worker disconnects");
        drop(standby);
        Job::done_all(taken).await.unwrap();

        let third = cluster.client().await;
        let mut last = worker(&third, 1).await;
        assert!(all_there(&mut last).await.is_empty(), "the active worker is still connected");
        assert_eq!(number(&next(&mut last).await.record), 11);
    });
}

#[test]
fn a_queue_that_starts_at_the_end_gets_the_first_records_of_new_partitions() {
    TestCluster::builder().nodes(1).seed(44).run(|cluster| async move {
        let client = begin(&cluster, 1, "start=latest", 0).await;
        let topic = client.topic(&jobs()).await.unwrap().id;
        let connection = cluster.node(cluster.leader(&jobs(), 0).await).unwrap().local();
        let mut link = connection.open().await.unwrap();
        ask(&mut link, Hello { version_min: 1, version_max: 2, client: "test".into() }).await;

        let mut batch = crate::batch::Builder::new(crate::batch::Compression::None);
        batch.push(0, None, Some(b"7"), &[]).unwrap();
        let produce = crate::api::Produce { topic, partition: 1, ack: crate::types::AckLevel::Quorum, timeout_ms: 0 };
        let produce = Frame::new(2, produce).with_body(vec![batch.build().unwrap().into_bytes()]);

        // The record is produced as soon as its partition has a leader.
        let early = timeout(BOUND, async {
            loop {
                link.sender.send(vec![produce.clone()]).await.unwrap();
                if let Message::Produced(_) = link.receiver.receive().await.unwrap().message {
                    break;
                }
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        });

        let admin = client.admin();
        let name = jobs();
        let (produced, altered) = tokio::join!(early, admin.alter_topic(&name, Vec::new(), 2));
        assert!(produced.is_ok() && altered.is_ok());
        assert_eq!(take(&cluster.client().await, 1).await, [7]);
    });
}

#[test]
fn a_queue_begins_at_its_offset() {
    TestCluster::builder().seed(44).run(|cluster| async move {
        let client = cluster.client().await;
        client.admin().create_topic(NewTopic::new(jobs())).await.unwrap();
        produce(&client, 0..6).await;
        let queue = crate::client::NewQueue::new(workers(), [jobs()]).start(Position::Offset(4));
        client.admin().ensure_queue(queue).await.unwrap();
        replace_leader(&cluster).await;
        assert_eq!(take(&client, 2).await, [4, 5]);
    });
}

#[test]
fn a_key_that_fails_without_a_pause_is_shown_as_blocked_and_others_go_on() {
    TestCluster::builder().seed(45).run(|cluster| async move {
        let client = begin(&cluster, 1, "mode=keyed backoff=0 attempts=1000", 1).await;
        let mut taken = worker(&client, 1).await;
        let mut job = next(&mut taken).await;
        let mut done = 0;

        for end in [15, 29] {
            produce(&client, end - 14..end).await;
            for _ in 0..30 {
                if number(&job.record) == 0 {
                    job.fail(Failure::again("no")).await.unwrap();
                } else {
                    job.done().await.unwrap();
                    done += 1;
                }
                job = next(&mut taken).await;
            }

            let mut states = client.admin().describe_queue(&workers(), &[jobs()], Some(7)).await.unwrap();
            let QueuePartition { blocked, record, .. } = states.remove(0).state;
            assert_eq!(done, end / 7 * 6);
            assert_eq!(blocked, Some(crate::api::Blocked { keys: 1, records: (end / 7).into(), worst: 0 }));
            assert_eq!(record.unwrap().behind, Some(0));
            replace_leader(&cluster).await;
        }
    });
}

#[test]
fn dead_records_wait_with_the_reason_while_their_topic_is_away() {
    TestCluster::builder().seed(46).run(|cluster| async move {
        let client = begin(&cluster, 1, "", 1).await;
        let dead: TopicName = "jobs.workers.dead".parse().unwrap();
        client.admin().create_topic(NewTopic::new(dead.clone()).replication_factor(1)).await.unwrap();
        let only = cluster.leader(&dead, 0).await;
        cluster.kill(only);

        next(&mut worker(&client, 1).await).await.fail(Failure::dead("permanent failure")).await.unwrap();
        let state = state_when(&client, |state| state.stuck.starts_with("jobs.workers.dead takes no record")).await;
        assert_eq!((state.dying, state.dead), (1, 0));

        cluster.start(only).await;
        replace_leader(&cluster).await;
        state_when(&client, |state| state.dead == 1).await;
        assert_eq!(dead_letters(&client).await.len(), 1);
    });
}

/// The worker must find the new leader by itself: its client sends no other request that would refresh the metadata.
#[test]
fn a_worker_without_room_for_more_jobs_finds_the_next_leader() {
    for works_s in [0, 20] {
        TestCluster::builder().seed(33).run(|cluster| async move {
            let client = begin(&cluster, 1, "mode=exclusive lease=6s", 1).await;
            let mut taken = client.worker(workers()).jobs().await.unwrap();
            let mut job = taken.next().await.unwrap().unwrap();
            tokio::time::sleep(Duration::from_secs(3)).await;
            cluster.kill(cluster.leader(&jobs(), 0).await);
            assert!(timeout(Duration::from_secs(works_s), job.lost()).await.is_err(), "the lease should be renewed");
            timeout(Duration::from_secs(5), job.done()).await.expect("the ack should reach the new leader").unwrap();
        });
    }
}

#[test]
fn a_job_that_crosses_a_purge_is_done_or_purged_and_its_worker_hears_which() {
    TestCluster::builder().seed(56).run(|cluster| async move {
        let client = begin(&cluster, 1, "", 12).await;
        let admin = client.admin();
        let group = workers();
        let topic = jobs();
        let mut taken = worker(&client, 12).await;
        for head_start_ms in 0..6 {
            let job = next(&mut taken).await;
            let beside = next(&mut taken).await;
            let purge = admin.purge_queue(&group, &topic, 0, vec![(job.record.offset, job.record.offset + 1)]);
            let (purged, (done, beside)) = tokio::join!(purge, async {
                tokio::time::sleep(Duration::from_millis(head_start_ms)).await;
                tokio::join!(job.done(), beside.done())
            });
            let both = (purged.unwrap(), done);
            assert!(matches!(both, (0, Ok(())) | (1, Err(WorkError::Lost { .. }))), "{both:?}");
            beside.unwrap();
        }
    });
}

#[test]
fn a_cumulative_accept_outlives_its_leader() {
    in_both_modes("lease=2s", 5, async |cluster, client| {
        let topic = client.topic(&jobs()).await.unwrap().id;
        let connection = cluster.node(cluster.leader(&jobs(), 0).await).unwrap().local();
        let mut link = connection.open().await.unwrap();
        ask(&mut link, Hello { version_min: 1, version_max: 2, client: "test".into() }).await;

        let partitions = vec![(topic, 0)];
        ask(&mut link, Acquire { group: workers(), partitions, records_max: 5, bytes_max: 0, wait_ms: 9_000 }).await;
        let settled = vec![(Lease { first: 0, end: 3, lease: 0, attempt: 0 }, Verdict::Accept)];
        let partitions = vec![SettlePartition { topic, partition: 0, settled }];
        ask(&mut link, Settle { group: workers(), partitions }).await;

        replace_leader(cluster).await;
        assert_eq!(state(client).await.accepted, 3);
        assert_eq!(take(client, 2).await, [3, 4]);
    });
}

#[test]
fn an_actor_gets_a_job_again_when_its_handler_fails() {
    use crate::embed::{Work, work_for};

    struct Hesitant;
    impl actix::Actor for Hesitant {
        type Context = actix::Context<Self>;
    }
    impl actix::Handler<Work> for Hesitant {
        type Result = Result<(), Failure>;
        fn handle(&mut self, Work(record): Work, _: &mut Self::Context) -> Self::Result {
            if record.attempt > number(&record) { Ok(()) } else { Err(Failure::again("not yet")) }
        }
    }

    in_both_modes("attempts=2", 3, async |cluster, client| {
        let settled = async {
            state_when(client, |state| state.accepted > 0).await;
            replace_leader(cluster).await;
            state_when(client, |state| state.unsettled == 0).await
        };
        tokio::select! {
            biased;
            ended = work_for(client.worker(workers()), actix::Actor::start(Hesitant).recipient()) => panic!("{ended:?}"),
            state = settled => assert_eq!((state.accepted, state.dead), (2, 1)),
        }
    });
}

#[test]
fn a_queue_holds_no_more_than_its_cap_against_retention() {
    TestCluster::builder().seed(57).log_file_bytes(64 << 10).run(|cluster| async move {
        let client = begin(&cluster, 1, "", 0).await;
        let producer = client.producer().build();
        for _ in 0..40 {
            producer.send(Record::new(jobs(), vec![b'0'; 20_000])).await.unwrap().await.unwrap();
        }

        let settings = [("retention.ms", "1000"), ("retention.hold.bytes", "200000")];
        let settings = settings.map(|(name, value)| (name.into(), Some(value.into())));
        client.admin().alter_topic(&jobs(), settings.into(), 0).await.unwrap();
        replace_leader(&cluster).await;
        tokio::time::sleep(Duration::from_secs(65)).await;

        let state = state(&client).await;
        // Retention removes whole segments, so somewhat more than the cap stays.
        assert!((10..20).contains(&state.unsettled) && state.expired == 40 - state.unsettled, "{state:?}");
    });
}
