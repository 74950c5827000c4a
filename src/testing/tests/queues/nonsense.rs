//! Tests of bad input to work queues, and of the errors with which it is rejected.

use super::*;
use crate::{
    api::Produce,
    batch::{self, Batch, Compression},
    types::AckLevel,
};

#[test]
fn what_makes_no_sense_is_answered_in_words() {
    async fn settle(link: &mut Link, topic: TopicId, said: Lease, verdict: Verdict) -> Result<Standing, Refused> {
        let partitions = vec![SettlePartition { topic, partition: 0, settled: vec![(said, verdict)] }];
        match ask(link, Settle { group: workers(), partitions }).await {
            Message::Settled(Settled { partitions }) => match &partitions[0].refused {
                Some(refused) => Err(refused.clone()),
                None => Ok(partitions[0].standing[0]),
            },
            Message::Refused(refused) => Err(refused),
            other => panic!("{other:?}"),
        }
    }

    TestCluster::builder().nodes(1).seed(27).run(|cluster| async move {
        let client = begin(&cluster, 1, "lease=2s backoff=0", 5).await;
        let topic = client.topic(&jobs()).await.unwrap().id;
        let connection = cluster.node(cluster.leader(&jobs(), 0).await).unwrap().local();
        let mut link = connection.open().await.unwrap();
        ask(&mut link, Hello { version_min: 1, version_max: 2, client: "test".into() }).await;

        let acquire = |group: &str, records_max| Acquire {
            group: group.parse().unwrap(),
            partitions: vec![(topic, 0), (topic, 7)],
            records_max,
            bytes_max: 0,
            wait_ms: 0,
        };
        let Message::Acquired(Acquired { partitions }) = ask(&mut link, acquire("nobody", 1)).await else { panic!() };
        let codes = partitions.iter().map(|it| it.refused.as_ref().unwrap().code);
        assert_eq!(codes.collect::<Vec<_>>(), [Code::UnknownGroup, Code::UnknownPartition]);
        let Message::Acquired(Acquired { partitions }) = ask(&mut link, acquire("workers", 3)).await else { panic!() };
        let given = partitions.iter().find(|it| it.refused.is_none()).unwrap().leased[0];
        assert_eq!((given.first, given.end, given.attempt), (0, 3, 1));

        let one = |first| Lease { first, end: first + 1, ..given };
        for (said, stands) in [
            (one(0), Ok(Standing::Done)),
            // The same record again.
            (one(0), Ok(Standing::Before)),
            // Records that were never leased.
            (one(4), Ok(Standing::Lost)),
            (one(900), Ok(Standing::Lost)),
            // Another worker's lease.
            (Lease { lease: given.lease + 1, ..one(1) }, Ok(Standing::Lost)),
            (Lease { first: 2, end: 1, ..given }, Err(Code::BadRequest)),
            (Lease { first: 0, end: u64::MAX, ..given }, Err(Code::BadRequest)),
        ] {
            let told = settle(&mut link, topic, said, Verdict::Accept).await;
            assert_eq!(told.map_err(|refused| refused.code), stands, "{said:?}");
        }

        // Lease 0 with the full range means all records that this connection holds.
        let all = Lease { first: 0, end: u64::MAX, lease: 0, attempt: 0 };
        assert_eq!(settle(&mut link, topic, all, Verdict::Return).await, Ok(Standing::Done));
        assert_eq!(
            settle(&mut link, topic, all, Verdict::Accept).await,
            Ok(Standing::Lost),
            "the connection holds no records"
        );
        assert_eq!(
            settle(&mut link, topic, one(1), Verdict::Accept).await,
            Ok(Standing::Lost),
            "the record was returned"
        );

        // A worker stays silent until its lease expires.
        let Message::Acquired(Acquired { partitions }) = ask(&mut link, acquire("workers", 1)).await else { panic!() };
        let held = partitions.iter().find(|it| it.refused.is_none()).unwrap().leased[0];
        assert_eq!((held.first, held.attempt), (1, 1));
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert_eq!(settle(&mut link, topic, held, Verdict::Accept).await, Ok(Standing::Lost));
        let Message::Acquired(Acquired { partitions }) = ask(&mut link, acquire("workers", 9)).await else { panic!() };
        let again = &partitions.iter().find(|it| it.refused.is_none()).unwrap().leased;
        let again: Vec<_> = again.iter().map(|it| (it.first, it.end, it.attempt)).collect();
        assert_eq!(again, [(1, 2, 2), (2, 5, 1)]);

        // Cumulative: all that was delivered up to an offset.
        let below = Lease { end: 4, ..all };
        assert_eq!(settle(&mut link, topic, below, Verdict::Accept).await, Ok(Standing::Done));
        assert_eq!(settle(&mut link, topic, below, Verdict::Accept).await, Ok(Standing::Before));
        assert_eq!(state(&client).await.accepted, 4);

        // When the connection ends, its records go to other workers.
        drop((link, connection));
        let mut jobs = client.worker(workers()).concurrency(9).jobs().await.unwrap();
        let job = timeout(BOUND, jobs.next()).await.expect("the record should be redelivered").unwrap().unwrap();
        assert!(job.record.redelivered);
    });
}

#[test]
fn too_many_attempts_are_refused_with_the_limit() {
    TestCluster::builder().nodes(1).seed(51).run(|cluster| async move {
        let topic = NewTopic::new(jobs()).setting("queue.workers", "attempts=65536");
        let said = cluster.client().await.admin().create_topic(topic).await.unwrap_err().to_string();
        assert!(said.contains("attempts from 1 to 1000"), "{said}");
    });
}

#[test]
fn a_release_for_longer_than_clocks_count_holds_up_nothing() {
    TestCluster::builder().nodes(1).seed(52).run(|cluster| async move {
        let client = begin(&cluster, 1, "", 1).await;
        let mut jobs = worker(&client, 1).await;
        next(&mut jobs).await.fail(Failure::again("never").after(Duration::MAX)).await.unwrap();
        assert!(all_there(&mut jobs).await.is_empty());
        produce(&client, 1..2).await;
        assert_eq!(number(&next(&mut jobs).await.record), 1);
    });
}

/// Builds a batch of 128 KiB that decompresses to 4 GiB: a zstd frame of run-length blocks, each 128 KiB of zeros.
fn bomb() -> bytes::Bytes {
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
fn a_batch_that_decompresses_to_gigabytes_is_a_dead_letter_that_says_so() {
    TestCluster::builder().nodes(1).seed(53).run(|cluster| async move {
        let client = begin(&cluster, 1, "mode=keyed", 1).await;
        let topic = client.topic(&jobs()).await.unwrap().id;
        let connection = cluster.node(cluster.leader(&jobs(), 0).await).unwrap().local();
        let mut link = connection.open().await.unwrap();
        ask(&mut link, Hello { version_min: 1, version_max: 2, client: "test".into() }).await;

        let request = Produce { topic, partition: 0, ack: AckLevel::Quorum, timeout_ms: 0 };
        link.sender.send(vec![Frame::new(2, request).with_body(vec![bomb()])]).await.unwrap();
        let answer = link.receiver.receive().await.unwrap().message;
        assert!(matches!(answer, Message::Produced(_)), "{answer:?}");

        produce(&client, 1..2).await;
        assert_eq!(take(&client, 2).await, [0, 1]);
        state_when(&client, |state| state.dead == 1).await;
        let said = facts(&dead_letters(&client).await[0], &["offset", "reason"]);
        assert!(said[0] == "1" && said[1].contains("larger than allowed once it is decompressed"), "{said:?}");
    });
}

#[test]
fn a_schedule_takes_the_past_for_now_and_refuses_what_would_never_come() {
    TestCluster::builder().nodes(1).seed(54).run(|cluster| async move {
        let client = begin(&cluster, 1, "", 0).await;
        let schedule = client.admin().ensure_schedule(&jobs()).await.unwrap();
        let producer = client.producer().build();
        let send =
            async |at_ms| producer.send(Record::new(jobs(), "7").deliver_at(&schedule, at_ms)).await.unwrap().await;

        let said = send(1 << 60).await.unwrap_err().to_string();
        assert!(said.contains("deliver-at-ms is no time within ten years"), "{said}");
        send(1).await.unwrap();
        assert_eq!(take(&client, 1).await, [7]);

        let admin = client.admin();
        admin.alter_topic(&jobs(), Vec::new(), 2).await.unwrap();
        admin.ensure_schedule(&jobs()).await.unwrap();
        assert_eq!(admin.describe_topic(&schedule).await.unwrap().partitions.len(), 2);
        admin.alter_topic(&schedule, vec![("queue.schedule".into(), None)], 0).await.unwrap();
        let said = admin.ensure_schedule(&jobs()).await.unwrap_err().to_string();
        assert!(said.contains("is not the schedule of jobs"), "{said}");
    });
}

#[test]
fn a_cancel_in_a_partition_that_does_not_exist_names_those_that_do() {
    TestCluster::builder().nodes(1).seed(55).run(|cluster| async move {
        let admin = begin(&cluster, 2, "", 0).await.admin();
        let schedule = admin.ensure_schedule(&jobs()).await.unwrap();
        let error = admin.cancel(&schedule, 2, 0).await.unwrap_err();
        assert!(error.to_string().contains("partitions 0 to 1, not 2"), "{error}");
    });
}
