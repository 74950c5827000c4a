//! Tests of each feature of a work queue in isolation, with the leader killed midway.

use super::*;
use highwater_client::{AdminError, RequestError};
use highwater_protocol::api::EXPIRY_HEADER;

#[test]
fn acknowledging_a_batch_of_jobs_and_browsing_a_queue_both_survive_leader_changes() {
    in_both_modes("", 7, async |cluster, client| {
        let mut job_stream = start_worker(client, 5).await;
        let oldest = next_job(&mut job_stream).await;
        let batch = job_stream.batch(3).await.unwrap().unwrap();
        assert_eq!(record_numbers(&batch), [1, 2, 3]);

        let closed = job_stream.close();
        replace_leader(cluster).await;
        Job::done_all(batch).await.unwrap();
        oldest.give_back().await.unwrap();
        closed.await;

        let mut browse = client.browse(&workers_group(), &jobs_topic()).await.unwrap();
        let mut remaining = Vec::new();
        replace_leader(cluster).await;
        while let Some(records) = browse.next().await.unwrap() {
            remaining.extend(records.iter().map(record_number));
        }
        assert_eq!(remaining, [0, 4, 5, 6]);

        let state = queue_state(client).await;
        assert_eq!((state.accepted, state.leased, state.attempts), (3, 0, 0));
        assert_eq!(accept_jobs(client, 4).await, remaining);
    });
}

#[test]
fn work_queue_keeps_retry_delays_attempt_counts_and_failure_reasons_across_leader_changes() {
    in_both_modes("attempts=2", 2, async |cluster, client| {
        let mut jobs = start_worker(client, 2).await;
        let released = next_job(&mut jobs).await;
        let rejected = next_job(&mut jobs).await;
        let started_ms = cluster.now_ms();
        released.fail(Failure::again("later").after(Duration::from_secs(8))).await.unwrap();
        rejected.fail(Failure::dead("permanent failure")).await.unwrap();

        replace_leader(cluster).await;
        let redelivered = next_job(&mut jobs).await;
        assert_eq!(
            (record_number(&redelivered.record), redelivered.record.attempt, redelivered.record.redelivered),
            (0, 2, true)
        );
        assert!((8_000..10_000).contains(&(cluster.now_ms() - started_ms)), "{} ms", cluster.now_ms() - started_ms);
        redelivered.fail(Failure::again("failed again")).await.unwrap();

        replace_leader(cluster).await;
        wait_for_state(client, |state| state.dead == 2).await;
        let letters = dead_letters(client).await;
        let headers: Vec<_> =
            letters.iter().map(|letter| dead_letter_headers(letter, &["offset", "attempts", "reason"])).collect();
        assert_eq!(headers, [["1", "1", "permanent failure"], ["0", "2", "failed again"]]);
    });
}

#[test]
fn work_queue_does_not_deliver_a_record_whose_ttl_has_expired() {
    in_both_modes("", 0, async |cluster, client| {
        let producer = client.producer().build();
        let now = cluster.now_ms();
        for (n, ttl_ms) in [300, 60_000, 300, 300, 60_000].into_iter().enumerate() {
            drop(
                producer
                    .send(Record::new(jobs_topic(), n.to_string()).key("k").expires_at(now + ttl_ms))
                    .await
                    .unwrap(),
            );
        }
        producer.close().await.unwrap();

        replace_leader(cluster).await;
        assert_eq!(accept_jobs(client, 1).await, [1]);
        next_job(&mut start_worker(client, 1).await).await.fail(Failure::dead("permanent failure")).await.unwrap();
        let state = wait_for_state(client, |state| state.unsettled == 0).await;
        assert_eq!((state.accepted, state.expired, state.dead), (1, 3, 1));
        let headers = dead_letters(client).await.remove(0).headers;
        assert!(headers.iter().all(|header| header.name != EXPIRY_HEADER), "a dead letter should not keep its expiry");
    });
}

#[test]
fn exclusive_queue_gives_a_job_to_another_worker_only_after_its_lease_expires() {
    TestCluster::builder().seed(41).run(|cluster| async move {
        let client = setup(&cluster, 1, "mode=exclusive lease=4s backoff=0", 2).await;
        let first = cluster.client().await;
        let mut held = next_job(&mut start_worker(&first, 1).await).await;
        let mut second = start_worker(&client, 5).await;

        replace_leader(&cluster).await;
        assert!(timeout(Duration::from_secs(9), held.lost()).await.is_err(), "the lease should be renewed");

        first.close();
        replace_leader(&cluster).await;
        assert!(drain_jobs(&mut second).await.is_empty(), "the new leader should honour the lease");
        for expected in [(0, 2), (1, 1)] {
            let job = next_job(&mut second).await;
            assert_eq!((record_number(&job.record), job.record.attempt), expected);
            job.done().await.unwrap();
        }
    });
}

#[test]
fn worker_cut_off_from_the_cluster_reports_its_job_as_lost_when_the_lease_expires() {
    TestCluster::builder().seed(42).run(|cluster| async move {
        let client = setup(&cluster, 1, "mode=keyed lease=3s backoff=0", 1).await;
        let mut job = next_job(&mut start_worker(&client, 1).await).await;
        cluster.isolate_clients(TIMEOUT);
        timeout(Duration::from_millis(3_002), job.lost()).await.expect("the job should be lost when its lease expires");
        // A second call resolves too.
        job.lost().await;
    });
}

#[test]
fn worker_does_not_overestimate_its_lease_when_the_network_delays_delivery_of_a_job() {
    TestCluster::builder().seed(42).run(|cluster| async move {
        let client = setup(&cluster, 1, "mode=keyed lease=3s backoff=0", 2).await;
        let leader = cluster.leader(&jobs_topic(), 0).await;
        let mut worker = start_worker(&client, 1).await;
        let first = next_job(&mut worker).await;
        // The second job arrives just after a round of renewals.
        tokio::time::sleep(Duration::from_millis(300)).await;
        first.done().await.unwrap();
        cluster.delay_frames_to_clients(leader, Duration::from_millis(2_200));
        let mut late = next_job(&mut worker).await;
        cluster.isolate_clients(TIMEOUT);
        timeout(Duration::from_millis(202), late.lost()).await.expect("the job should be lost when its lease expires");
    });
}

#[test]
fn worker_detects_lease_expiry_after_its_queue_is_switched_to_per_key_ordering() {
    TestCluster::builder().seed(42).run(|cluster| async move {
        let client = setup(&cluster, 1, "lease=3s", 2).await;
        let mut worker = start_worker(&client, 1).await;
        let first = next_job(&mut worker).await;
        let keyed = vec![("queue.workers".into(), Some("mode=keyed lease=3s".into()))];
        cluster.client().await.admin().alter_topic(&jobs_topic(), keyed, 0).await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        first.done().await.unwrap();
        let mut job = next_job(&mut worker).await;
        cluster.isolate_clients(TIMEOUT);
        timeout(Duration::from_millis(3_002), job.lost()).await.expect("the job should be lost when its lease expires");
    });
}

#[test]
fn acknowledging_a_job_fails_if_it_was_dead_lettered_while_its_worker_was_unreachable() {
    TestCluster::builder().seed(49).run(|cluster| async move {
        let client = setup(&cluster, 1, "mode=keyed lease=3s attempts=1", 1).await;
        let mut job = next_job(&mut start_worker(&client, 1).await).await;
        cluster.isolate_clients(Duration::from_secs(4));
        job.lost().await;
        let redelivered = next_job(&mut start_worker(&cluster.client().await, 1).await).await;
        redelivered.fail("failed").await.unwrap();
        wait_for_state(&client, |state| state.dead == 1).await;
        assert!(matches!(job.done().await, Err(WorkError::Lost { offset: 0, .. })));
    });
}

#[test]
fn purging_a_queue_reaches_the_new_leader_when_connecting_to_the_old_leader_hangs() {
    TestCluster::builder().seed(50).run(|cluster| async move {
        let client = setup(&cluster, 1, "", 3).await;
        let leader = cluster.leader(&jobs_topic(), 0).await;
        cluster.kill(leader);
        cluster.partition_clients_from(leader);
        assert_eq!(client.admin().purge_queue(&workers_group(), &jobs_topic(), 0, vec![(0, 2)]).await, Ok(2));
    });
}

#[test]
fn purging_a_queue_times_out_when_the_response_is_delayed_too_long() {
    TestCluster::builder().seed(50).run(|cluster| async move {
        let client = setup(&cluster, 1, "", 3).await;
        cluster.delay_frames_to_clients(cluster.leader(&jobs_topic(), 0).await, TIMEOUT);
        let purged = client.admin().purge_queue(&workers_group(), &jobs_topic(), 0, vec![(0, 2)]).await;
        assert!(matches!(purged, Err(AdminError::Request(RequestError::TimedOut { .. }))), "{purged:?}");
    });
}

#[test]
fn rejected_job_is_dead_lettered_within_two_seconds_even_if_its_queue_or_leader_is_new() {
    TestCluster::builder().seed(50).run(|cluster| async move {
        let client = setup(&cluster, 1, "", 2).await;
        let mut jobs = start_worker(&client, 1).await;
        for dead in 1..=2 {
            next_job(&mut jobs).await.fail(Failure::dead("poison")).await.unwrap();
            timeout(Duration::from_secs(2), wait_for_state(&client, |state| state.dead == dead)).await.unwrap();
            replace_leader(&cluster).await;
        }
    });
}

#[test]
fn queue_in_failover_mode_serves_only_one_worker_until_it_disconnects_or_stops_polling() {
    TestCluster::builder().seed(43).run(|cluster| async move {
        let client = setup(&cluster, 1, "mode=failover lease=6s", 10).await;
        let first = cluster.client().await;
        let mut active = start_worker(&first, 1).await;
        let mut job = next_job(&mut active).await;
        let mut standby = start_worker(&client, 5).await;

        replace_leader(&cluster).await;
        for n in 1..10 {
            job.done().await.unwrap();
            job = next_job(&mut active).await;
            assert_eq!(record_number(&job.record), n);
        }
        job.done().await.unwrap();

        first.close();
        produce(&client, 10..12).await;
        let received = drain_jobs(&mut standby).await;
        assert_eq!(record_numbers(&received), [10], "the standby should take over when the active worker disconnects");
        drop(standby);
        Job::done_all(received).await.unwrap();

        let third = cluster.client().await;
        let mut last = start_worker(&third, 1).await;
        assert!(drain_jobs(&mut last).await.is_empty(), "the active worker is still connected");
        assert_eq!(record_number(&next_job(&mut last).await.record), 11);
    });
}

#[test]
fn work_queue_starting_at_latest_offset_delivers_the_first_record_of_an_added_partition() {
    TestCluster::builder().nodes(1).seed(44).run(|cluster| async move {
        let client = setup(&cluster, 1, "start=latest", 0).await;
        let topic = client.topic(&jobs_topic()).await.unwrap().id;
        let connection = cluster.node(cluster.leader(&jobs_topic(), 0).await).unwrap().local();
        let mut stream = connection.open().await.unwrap();
        send_request(&mut stream, Hello { version_min: 1, version_max: 2, client_name: "test".into() }).await;

        let mut batch = highwater_protocol::batch::Builder::new(highwater_protocol::batch::Compression::None);
        batch.push(0, None, Some(b"7"), &[]).unwrap();
        let produce = highwater_protocol::api::Produce {
            topic,
            partition: 1,
            ack: highwater_protocol::types::AckLevel::Quorum,
            timeout_ms: 0,
        };
        let produce = Frame::new(2, produce).with_body(vec![batch.build().unwrap().into_bytes()]);

        // The record is produced as soon as its partition has a leader.
        let early = timeout(TIMEOUT, async {
            loop {
                stream.sender.send(vec![produce.clone()]).await.unwrap();
                if let Message::Produced(_) = stream.receiver.receive().await.unwrap().message {
                    break;
                }
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        });

        let admin = client.admin();
        let name = jobs_topic();
        let (produced, altered) = tokio::join!(early, admin.alter_topic(&name, Vec::new(), 2));
        assert!(produced.is_ok() && altered.is_ok());
        assert_eq!(accept_jobs(&cluster.client().await, 1).await, [7]);
    });
}

#[test]
fn work_queue_starts_delivering_at_its_configured_offset() {
    TestCluster::builder().seed(44).run(|cluster| async move {
        let client = cluster.client().await;
        client.admin().create_topic(NewTopic::new(jobs_topic())).await.unwrap();
        produce(&client, 0..6).await;
        let queue = highwater_client::NewQueue::new(workers_group(), [jobs_topic()]).start(Position::Offset(4));
        client.admin().ensure_queue(queue).await.unwrap();
        replace_leader(&cluster).await;
        assert_eq!(accept_jobs(&client, 2).await, [4, 5]);
    });
}

#[test]
fn work_queue_reports_a_key_whose_job_keeps_failing_as_blocked_and_serves_other_keys() {
    TestCluster::builder().seed(45).run(|cluster| async move {
        let client = setup(&cluster, 1, "mode=keyed backoff=0 attempts=1000", 1).await;
        let mut job_stream = start_worker(&client, 1).await;
        let mut job = next_job(&mut job_stream).await;
        let mut done = 0;

        for end in [15, 29] {
            produce(&client, end - 14..end).await;
            for _ in 0..30 {
                if record_number(&job.record) == 0 {
                    job.fail(Failure::again("no")).await.unwrap();
                } else {
                    job.done().await.unwrap();
                    done += 1;
                }
                job = next_job(&mut job_stream).await;
            }

            let mut states = client.admin().describe_queue(&workers_group(), &[jobs_topic()], Some(7)).await.unwrap();
            let QueuePartition { blocked, record, .. } = states.remove(0).state;
            assert_eq!(done, end / 7 * 6);
            assert_eq!(
                blocked,
                Some(highwater_protocol::api::Blocked { keys: 1, records: (end / 7).into(), worst: 0 })
            );
            assert_eq!(record.unwrap().behind, Some(0));
            replace_leader(&cluster).await;
        }
    });
}

#[test]
fn work_queue_reports_why_it_is_stuck_while_its_dead_letter_topic_is_unavailable() {
    TestCluster::builder().seed(46).run(|cluster| async move {
        let client = setup(&cluster, 1, "", 1).await;
        let dead_letter_topic: TopicName = "jobs.workers.dead".parse().unwrap();
        client.admin().create_topic(NewTopic::new(dead_letter_topic.clone()).replication_factor(1)).await.unwrap();
        let only_replica = cluster.leader(&dead_letter_topic, 0).await;
        cluster.kill(only_replica);

        next_job(&mut start_worker(&client, 1).await).await.fail(Failure::dead("permanent failure")).await.unwrap();
        let state =
            wait_for_state(&client, |state| state.stuck.starts_with("failed to append to jobs.workers.dead")).await;
        assert_eq!((state.dying, state.dead), (1, 0));

        cluster.start(only_replica).await;
        replace_leader(&cluster).await;
        wait_for_state(&client, |state| state.dead == 1).await;
        assert_eq!(dead_letters(&client).await.len(), 1);
    });
}

/// The worker must find the new leader by itself: its client sends no other request that would refresh the metadata.
#[test]
fn queue_worker_with_no_capacity_for_more_jobs_still_discovers_a_new_leader() {
    for work_secs in [0, 20] {
        TestCluster::builder().seed(33).run(|cluster| async move {
            let client = setup(&cluster, 1, "mode=exclusive lease=6s", 1).await;
            let mut job_stream = client.worker(workers_group()).jobs().await.unwrap();
            let mut job = job_stream.next().await.unwrap().unwrap();
            tokio::time::sleep(Duration::from_secs(3)).await;
            cluster.kill(cluster.leader(&jobs_topic(), 0).await);
            assert!(timeout(Duration::from_secs(work_secs), job.lost()).await.is_err(), "the lease should be renewed");
            timeout(Duration::from_secs(5), job.done()).await.expect("the ack should reach the new leader").unwrap();
        });
    }
}

#[test]
fn exactly_one_succeeds_when_a_job_is_acknowledged_and_purged_concurrently() {
    TestCluster::builder().seed(56).run(|cluster| async move {
        let client = setup(&cluster, 1, "", 12).await;
        let admin = client.admin();
        let group = workers_group();
        let topic = jobs_topic();
        let mut job_stream = start_worker(&client, 12).await;
        for head_start_ms in 0..6 {
            let job = next_job(&mut job_stream).await;
            let other = next_job(&mut job_stream).await;
            let purge = admin.purge_queue(&group, &topic, 0, vec![(job.record.offset, job.record.offset + 1)]);
            let (purged, (done, other)) = tokio::join!(purge, async {
                tokio::time::sleep(Duration::from_millis(head_start_ms)).await;
                tokio::join!(job.done(), other.done())
            });
            let outcomes = (purged.unwrap(), done);
            assert!(matches!(outcomes, (0, Ok(())) | (1, Err(WorkError::Lost { .. }))), "{outcomes:?}");
            other.unwrap();
        }
    });
}

#[test]
fn acknowledgement_of_a_range_of_queue_records_survives_a_leader_change() {
    in_both_modes("lease=2s", 5, async |cluster, client| {
        let topic = client.topic(&jobs_topic()).await.unwrap().id;
        let connection = cluster.node(cluster.leader(&jobs_topic(), 0).await).unwrap().local();
        let mut stream = connection.open().await.unwrap();
        send_request(&mut stream, Hello { version_min: 1, version_max: 2, client_name: "test".into() }).await;

        let partitions = vec![(topic, 0)];
        send_request(
            &mut stream,
            Acquire {
                group: workers_group(),
                partitions,
                records_max: 5,
                bytes_max: 0,
                wait_ms: 9_000,
                options: Default::default(),
            },
        )
        .await;
        let settled = vec![(Lease { first: 0, end: 3, id: 0, attempt: 0 }, Verdict::Accept)];
        let partitions = vec![SettlePartition { topic, partition: 0, verdicts: settled }];
        send_request(&mut stream, Settle { group: workers_group(), partitions }).await;

        replace_leader(cluster).await;
        assert_eq!(queue_state(client).await.accepted, 3);
        assert_eq!(accept_jobs(client, 2).await, [3, 4]);
    });
}

#[test]
fn job_is_redelivered_to_an_actix_actor_whose_handler_failed() {
    use highwater_client::actors::{Work, work_for};

    struct FlakyActor;
    impl actix::Actor for FlakyActor {
        type Context = actix::Context<Self>;
    }
    impl actix::Handler<Work> for FlakyActor {
        type Result = Result<(), Failure>;
        fn handle(&mut self, Work(record): Work, _: &mut Self::Context) -> Self::Result {
            if record.attempt > record_number(&record) { Ok(()) } else { Err(Failure::again("not yet")) }
        }
    }

    in_both_modes("attempts=2", 3, async |cluster, client| {
        let settled = async {
            wait_for_state(client, |state| state.accepted > 0).await;
            replace_leader(cluster).await;
            wait_for_state(client, |state| state.unsettled == 0).await
        };
        tokio::select! {
            biased;
            result = work_for(client.worker(workers_group()), actix::Actor::start(FlakyActor).recipient()) => panic!("{result:?}"),
            state = settled => assert_eq!((state.accepted, state.dead), (2, 1)),
        }
    });
}

#[test]
fn records_awaiting_a_queue_worker_are_exempt_from_retention_only_up_to_a_byte_limit() {
    TestCluster::builder().seed(57).log_file_bytes(64 << 10).run(|cluster| async move {
        let client = setup(&cluster, 1, "", 0).await;
        let producer = client.producer().build();
        for _ in 0..40 {
            producer.send(Record::new(jobs_topic(), vec![b'0'; 20_000])).await.unwrap().await.unwrap();
        }

        let settings = [("retention.ms", "1000"), ("retention.hold.bytes", "200000")];
        let settings = settings.map(|(name, value)| (name.into(), Some(value.into())));
        client.admin().alter_topic(&jobs_topic(), settings.into(), 0).await.unwrap();
        replace_leader(&cluster).await;
        tokio::time::sleep(Duration::from_secs(65)).await;

        let state = queue_state(&client).await;
        // Retention removes whole segments, so somewhat more than the cap stays.
        assert!((10..20).contains(&state.unsettled) && state.expired == 40 - state.unsettled, "{state:?}");
    });
}
