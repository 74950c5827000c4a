//! Tests of a worker's credit (its limit on the records and bytes that it holds at once), and of fairness between
//! partitions.

use super::*;

async fn fill_partitions(client: &Client, partitions: std::ops::Range<u32>, records: u32, bytes: usize) {
    let producer = client.producer().build();
    for partition in partitions {
        for _ in 0..records {
            drop(producer.send(Record::new(jobs_topic(), vec![b'0'; bytes]).partition(partition)).await.unwrap());
        }
    }
    producer.close().await.unwrap();
}

#[test]
fn worker_with_fewer_job_slots_than_partitions_receives_jobs_evenly_from_all_partitions() {
    TestCluster::builder().seed(60).run(|cluster| async move {
        let client = setup(&cluster, 12, "", 0).await;
        fill_partitions(&client, 0..12, 200, 1).await;

        let mut job_stream = start_worker(&client, 10).await;
        let mut held = Vec::new();
        for _ in 0..2 {
            let mut served = [0; 12];
            for round in 0..70 {
                while held.len() < 10 {
                    held.extend(job_stream.batch(100).await.unwrap().unwrap());
                }
                let states = client.admin().describe_queue(&workers_group(), &[jobs_topic()], None).await.unwrap();
                assert!(held.len() == 10 && states.iter().map(|it| it.state.leased).sum::<u64>() <= 10);
                let done = held.drain(..=round % 10).inspect(|job| served[job.record.partition as usize] += 1);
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
fn backlog_on_one_node_does_not_stop_a_worker_from_receiving_jobs_from_other_nodes() {
    TestCluster::builder().seed(61).run(|cluster| async move {
        let client = setup(&cluster, 3, "", 0).await;
        assert_ne!(cluster.leader(&jobs_topic(), 0).await, cluster.leader(&jobs_topic(), 1).await);
        fill_partitions(&client, 0..1, 100, 1).await;

        let mut job_stream = start_worker(&client, 1).await;
        let mut partitions = Vec::new();
        for n in 0..15 {
            if n == 5 {
                fill_partitions(&client, 1..2, 1, 1).await;
            }
            let job = next_job(&mut job_stream).await;
            partitions.push(job.record.partition);
            job.done().await.unwrap();
        }
        assert!(partitions.contains(&1), "{partitions:?}");
    });
}

#[test]
fn idle_worker_of_many_partitions_receives_a_record_from_each_without_delay() {
    TestCluster::builder().nodes(1).seed(63).run(|cluster| async move {
        let client = setup(&cluster, 20, "", 0).await;
        let mut jobs = start_worker(&client, 4).await;
        assert!(drain_jobs(&mut jobs).await.is_empty());

        for partition in (0..20).rev() {
            fill_partitions(&client, partition..partition + 1, 1, 1).await;
            let job = timeout(Duration::from_millis(50), jobs.next()).await.unwrap().unwrap().unwrap();
            assert_eq!(job.record.partition, partition);
            job.done().await.unwrap();
        }
    });
}

#[test]
fn queue_worker_exceeds_its_limit_on_bytes_in_flight_by_at_most_one_record() {
    TestCluster::builder().seed(62).run(|cluster| async move {
        let client = setup(&cluster, 3, "mode=keyed", 0).await;
        fill_partitions(&client, 0..3, 10, 1_000).await;

        let mut slow = client.worker(workers_group()).concurrency(100).bytes_max(4_500).jobs().await.unwrap();
        let mut held = drain_jobs(&mut slow).await;
        assert_eq!(held.len(), 5);

        replace_leader(&cluster).await;
        Job::done_all(held.drain(..2)).await.unwrap();
        held.extend(drain_jobs(&mut slow).await);
        assert_eq!(held.len(), 5);

        let mut tiny = client.worker(workers_group()).concurrency(100).bytes_max(1).jobs().await.unwrap();
        held.extend(drain_jobs(&mut tiny).await);
        assert_eq!(held.len(), 6, "a record larger than the credit should still be delivered");

        let others = drain_jobs(&mut start_worker(&client, 100).await).await;
        assert_eq!(others.iter().filter(|job| job.record.attempt == 1).count(), 22);
    });
}
