//! Tests of a worker's credit (its limit on the records and bytes that it holds at once), and of fairness between
//! partitions.

use super::*;

async fn fill(client: &Client, partitions: std::ops::Range<u32>, records: u32, bytes: usize) {
    let producer = client.producer().build();
    for partition in partitions {
        for _ in 0..records {
            drop(producer.send(Record::new(jobs(), vec![b'0'; bytes]).partition(partition)).await.unwrap());
        }
    }
    producer.close().await.unwrap();
}

#[test]
fn twelve_partitions_are_served_evenly_within_a_credit_of_ten() {
    TestCluster::builder().seed(60).run(|cluster| async move {
        let client = begin(&cluster, 12, "", 0).await;
        fill(&client, 0..12, 200, 1).await;

        let mut taken = worker(&client, 10).await;
        let mut out = Vec::new();
        for _ in 0..2 {
            let mut served = [0; 12];
            for round in 0..70 {
                while out.len() < 10 {
                    out.extend(taken.batch(100).await.unwrap().unwrap());
                }
                let states = client.admin().describe_queue(&workers(), &[jobs()], None).await.unwrap();
                assert!(out.len() == 10 && states.iter().map(|it| it.state.leased).sum::<u64>() <= 10);
                let done = out.drain(..=round % 10).inspect(|job| served[job.record.partition as usize] += 1);
                // A new leader may have delivered a record to this worker again.
                assert!(matches!(Job::done_all(done).await, Ok(()) | Err(WorkError::Lost { .. })));
            }

            println!("served: {served:?}");
            assert!(*served.iter().max().unwrap() <= 2 * served.iter().min().unwrap(), "{served:?}");
            replace_leader(&cluster).await;
        }
    });
}

#[test]
fn a_backlog_on_one_node_starves_no_other_node() {
    TestCluster::builder().seed(61).run(|cluster| async move {
        let client = begin(&cluster, 3, "", 0).await;
        assert_ne!(cluster.leader(&jobs(), 0).await, cluster.leader(&jobs(), 1).await);
        fill(&client, 0..1, 100, 1).await;

        let mut taken = worker(&client, 1).await;
        let mut partitions = Vec::new();
        for n in 0..15 {
            if n == 5 {
                fill(&client, 1..2, 1, 1).await;
            }
            let job = next(&mut taken).await;
            partitions.push(job.record.partition);
            job.done().await.unwrap();
        }
        assert!(partitions.contains(&1), "{partitions:?}");
    });
}

#[test]
fn a_worker_has_no_more_bytes_than_its_credit_and_one_record_and_holds_up_nobody() {
    TestCluster::builder().seed(62).run(|cluster| async move {
        let client = begin(&cluster, 3, "mode=keyed", 0).await;
        fill(&client, 0..3, 10, 1_000).await;

        let mut slow = client.worker(workers()).concurrency(100).bytes_max(4_500).jobs().await.unwrap();
        let mut out = all_there(&mut slow).await;
        assert_eq!(out.len(), 5);

        replace_leader(&cluster).await;
        Job::done_all(out.drain(..2)).await.unwrap();
        out.extend(all_there(&mut slow).await);
        assert_eq!(out.len(), 5);

        let mut tiny = client.worker(workers()).concurrency(100).bytes_max(1).jobs().await.unwrap();
        out.extend(all_there(&mut tiny).await);
        assert_eq!(out.len(), 6, "a record larger than the credit should still be delivered");

        let others = all_there(&mut worker(&client, 100).await).await;
        assert_eq!(others.iter().filter(|job| job.record.attempt == 1).count(), 22);
    });
}
