//! Tests of bad input to work queues, and of the errors with which it is rejected.

use super::*;
use highwater_protocol::{
    api::Produce,
    batch::{self, Batch, Compression},
    types::AckLevel,
};

#[test]
fn work_queue_reports_the_specific_problem_with_each_invalid_lease_or_ack_request() {
    async fn settle(
        stream: &mut FrameStream,
        topic: TopicId,
        lease: Lease,
        verdict: Verdict,
    ) -> Result<SettleResult, Refused> {
        let partitions = vec![SettlePartition { topic, partition: 0, verdicts: vec![(lease, verdict)] }];
        match send_request(stream, Settle { group: workers_group(), partitions }).await {
            Message::Settled(Settled { partitions }) => match &partitions[0].error {
                Some(refused) => Err(refused.clone()),
                None => Ok(partitions[0].results[0]),
            },
            Message::Refused(refused) => Err(refused),
            other => panic!("{other:?}"),
        }
    }

    TestCluster::builder().nodes(1).seed(27).run(|cluster| async move {
        let client = setup(&cluster, 1, "lease=2s backoff=0", 5).await;
        let topic = client.topic(&jobs_topic()).await.unwrap().id;
        let connection = cluster.node(cluster.leader(&jobs_topic(), 0).await).unwrap().local();
        let mut stream = connection.open().await.unwrap();
        send_request(&mut stream, Hello { version_min: 1, version_max: 2, client_name: "test".into() }).await;

        let acquire = |group: &str, records_max| Acquire {
            group: group.parse().unwrap(),
            partitions: vec![(topic, 0), (topic, 7)],
            records_max,
            bytes_max: 0,
            wait_ms: 0,
            options: Default::default(),
        };
        let Message::Acquired(Acquired { partitions, .. }) = send_request(&mut stream, acquire("nobody", 1)).await
        else {
            panic!()
        };
        let codes = partitions.iter().map(|it| it.error.as_ref().unwrap().code);
        assert_eq!(codes.collect::<Vec<_>>(), [Code::UnknownGroup, Code::UnknownPartition]);
        let Message::Acquired(Acquired { partitions, .. }) = send_request(&mut stream, acquire("workers", 3)).await
        else {
            panic!()
        };
        let granted = partitions.iter().find(|it| it.error.is_none()).unwrap().leases[0];
        assert_eq!((granted.first, granted.end, granted.attempt), (0, 3, 1));

        let lease_of = |first| Lease { first, end: first + 1, ..granted };
        for (lease, expected) in [
            (lease_of(0), Ok(SettleResult::Applied)),
            // The same record again.
            (lease_of(0), Ok(SettleResult::AlreadySettled)),
            // Records that were never leased.
            (lease_of(4), Ok(SettleResult::LeaseLost)),
            (lease_of(900), Ok(SettleResult::LeaseLost)),
            // Another worker's lease.
            (Lease { id: granted.id + 1, ..lease_of(1) }, Ok(SettleResult::LeaseLost)),
            (Lease { first: 2, end: 1, ..granted }, Err(Code::BadRequest)),
            (Lease { first: 0, end: u64::MAX, ..granted }, Err(Code::BadRequest)),
        ] {
            let result = settle(&mut stream, topic, lease, Verdict::Accept).await;
            assert_eq!(result.map_err(|refused| refused.code), expected, "{lease:?}");
        }

        // Lease 0 with the full range means all records that this connection holds.
        let all = Lease { first: 0, end: u64::MAX, id: 0, attempt: 0 };
        assert_eq!(settle(&mut stream, topic, all, Verdict::Return).await, Ok(SettleResult::Applied));
        assert_eq!(
            settle(&mut stream, topic, all, Verdict::Accept).await,
            Ok(SettleResult::LeaseLost),
            "the connection holds no records"
        );
        assert_eq!(
            settle(&mut stream, topic, lease_of(1), Verdict::Accept).await,
            Ok(SettleResult::LeaseLost),
            "the record was returned"
        );

        // A worker stays silent until its lease expires.
        let Message::Acquired(Acquired { partitions, .. }) = send_request(&mut stream, acquire("workers", 1)).await
        else {
            panic!()
        };
        let held = partitions.iter().find(|it| it.error.is_none()).unwrap().leases[0];
        assert_eq!((held.first, held.attempt), (1, 1));
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert_eq!(settle(&mut stream, topic, held, Verdict::Accept).await, Ok(SettleResult::LeaseLost));
        let Message::Acquired(Acquired { partitions, .. }) = send_request(&mut stream, acquire("workers", 9)).await
        else {
            panic!()
        };
        let reacquired = &partitions.iter().find(|it| it.error.is_none()).unwrap().leases;
        let reacquired: Vec<_> = reacquired.iter().map(|it| (it.first, it.end, it.attempt)).collect();
        assert_eq!(reacquired, [(1, 2, 2), (2, 5, 1)]);

        // Cumulative: all that was delivered up to an offset.
        let below = Lease { end: 4, ..all };
        assert_eq!(settle(&mut stream, topic, below, Verdict::Accept).await, Ok(SettleResult::Applied));
        assert_eq!(settle(&mut stream, topic, below, Verdict::Accept).await, Ok(SettleResult::AlreadySettled));
        assert_eq!(queue_state(&client).await.accepted, 4);

        // When the connection ends, its records go to other workers.
        drop((stream, connection));
        let mut jobs = client.worker(workers_group()).concurrency(9).jobs().await.unwrap();
        let job = timeout(TIMEOUT, jobs.next()).await.expect("the record should be redelivered").unwrap().unwrap();
        assert!(job.record.redelivered);
    });
}

#[test]
fn queue_config_with_too_many_delivery_attempts_is_rejected_with_the_allowed_range() {
    TestCluster::builder().nodes(1).seed(51).run(|cluster| async move {
        let topic = NewTopic::new(jobs_topic()).setting("queue.workers", "attempts=65536");
        let message = cluster.client().await.admin().create_topic(topic).await.unwrap_err().to_string();
        assert!(message.contains("attempts with a number between 1 and 1000"), "{message}");
    });
}

#[test]
fn job_retried_with_the_largest_possible_delay_does_not_block_its_work_queue() {
    TestCluster::builder().nodes(1).seed(52).run(|cluster| async move {
        let client = setup(&cluster, 1, "", 1).await;
        let mut jobs = start_worker(&client, 1).await;
        next_job(&mut jobs).await.fail(Failure::again("never").after(Duration::MAX)).await.unwrap();
        assert!(drain_jobs(&mut jobs).await.is_empty());
        produce(&client, 1..2).await;
        assert_eq!(record_number(&next_job(&mut jobs).await.record), 1);
    });
}

/// Builds a batch of 128 KiB that decompresses to 4 GiB: a zstd frame of run-length blocks, each 128 KiB of zeros.
fn decompression_bomb() -> bytes::Bytes {
    let frame = [&[0x28, 0xb5, 0x2f, 0xfd, 0, 7 << 3][..], &[2, 0, 0x10, 0].repeat(32 << 10), &[1, 0, 0]].concat();
    let mut builder = batch::Builder::new(Compression::None);
    builder.push(0, None, None, &[]).unwrap();
    let mut header = *builder.build().unwrap().header();
    header.attributes = 4;
    header.batch_length = i32::try_from(frame.len() + batch::HEADER_LEN - 12).unwrap();
    header.crc = crc32c::crc32c_append(crc32c::crc32c(&header.to_bytes()[21..]), &frame);
    let batch = Batch::parse([&header.to_bytes()[..], &frame].concat().into()).unwrap();
    assert!(matches!(batch.check_records(), Err(batch::RecordsError::TooLarge { .. })));
    batch.into_bytes()
}

#[test]
fn decompression_bomb_is_dead_lettered_with_reason() {
    TestCluster::builder().nodes(1).seed(53).run(|cluster| async move {
        let client = setup(&cluster, 1, "mode=keyed", 1).await;
        let topic = client.topic(&jobs_topic()).await.unwrap().id;
        let connection = cluster.node(cluster.leader(&jobs_topic(), 0).await).unwrap().local();
        let mut stream = connection.open().await.unwrap();
        send_request(&mut stream, Hello { version_min: 1, version_max: 2, client_name: "test".into() }).await;

        let request = Produce { topic, partition: 0, ack: AckLevel::Quorum, timeout_ms: 0 };
        stream.sender.send(vec![Frame::new(2, request).with_body(vec![decompression_bomb()])]).await.unwrap();
        let response = stream.receiver.receive().await.unwrap().message;
        assert!(matches!(response, Message::Produced(_)), "{response:?}");

        produce(&client, 1..2).await;
        assert_eq!(accept_jobs(&client, 2).await, [0, 1]);
        wait_for_state(&client, |state| state.dead == 1).await;
        let headers = dead_letter_headers(&dead_letters(&client).await[0], &["offset", "reason"]);
        assert!(headers[0] == "1" && headers[1].contains("exceeds the decompressed size limit"), "{headers:?}");
    });
}

#[test]
fn record_can_be_scheduled_for_a_past_time_but_not_for_the_far_future() {
    TestCluster::builder().nodes(1).seed(54).run(|cluster| async move {
        let client = setup(&cluster, 1, "", 0).await;
        let schedule = client.admin().ensure_schedule(&jobs_topic()).await.unwrap();
        let producer = client.producer().build();
        let send = async |at_ms| {
            producer.send(Record::new(jobs_topic(), "7").deliver_at(&schedule, at_ms)).await.unwrap().await
        };

        let message = send(1 << 60).await.unwrap_err().to_string();
        assert!(
            message.contains("invalid record header deliver-at-ms: expected a time at most ten years ahead"),
            "{message}"
        );
        send(1).await.unwrap();
        assert_eq!(accept_jobs(&client, 1).await, [7]);

        let admin = client.admin();
        admin.alter_topic(&jobs_topic(), Vec::new(), 2).await.unwrap();
        admin.ensure_schedule(&jobs_topic()).await.unwrap();
        assert_eq!(admin.describe_topic(&schedule).await.unwrap().partitions.len(), 2);
        admin.alter_topic(&schedule, vec![("queue.schedule".into(), None)], 0).await.unwrap();
        let message = admin.ensure_schedule(&jobs_topic()).await.unwrap_err().to_string();
        assert!(message.contains("an unrelated topic named jobs.later already exists"), "{message}");
    });
}

#[test]
fn cancelling_a_scheduled_record_in_an_unknown_partition_fails_with_the_valid_range() {
    TestCluster::builder().nodes(1).seed(55).run(|cluster| async move {
        let admin = setup(&cluster, 2, "", 0).await.admin();
        let schedule = admin.ensure_schedule(&jobs_topic()).await.unwrap();
        let error = admin.cancel(&schedule, 2, 0).await.unwrap_err();
        assert!(error.to_string().contains("partition 2 not found: the topic has partitions 0 to 1"), "{error}");
    });
}
