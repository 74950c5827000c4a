//! Tests of work queues with transactions: what they deliver, and verdicts in transactions.

use super::{
    super::transactions::{RESULTS, open_transaction, read_values, transaction_of, value_of, write_mixed_records},
    *,
};
use highwater_client::Transaction;
use highwater_protocol::ErrorKind;
use tokio::time::sleep;

async fn create_results(client: &Client) {
    client.admin().create_topic(NewTopic::new(RESULTS)).await.unwrap();
}

async fn result_of(client: &Client, job: Job, result: &'static str) -> Transaction {
    let mut transaction = transaction_of(client, &RESULTS, &[result]).await;
    transaction.done(job);
    transaction
}

async fn process_values(jobs: &mut Jobs) -> Vec<String> {
    let mut values = Vec::new();
    while let Ok(job) = timeout(Duration::from_secs(1), jobs.next()).await {
        let job = job.unwrap().unwrap();
        values.push(value_of(&job.record));
        job.done().await.unwrap();
    }
    values
}

#[test]
fn queues_deliver_only_committed_records_and_count_nothing_else() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = setup(&cluster, 1, "", 0).await;
        write_mixed_records(&client, &jobs_topic()).await;

        let queues = ["", "mode=keyed", "mode=exclusive", "isolation=uncommitted", "priorities=on"];
        for (index, queue) in queues.into_iter().enumerate() {
            let group: GroupName = if index == 0 { workers_group() } else { format!("q{index}").parse().unwrap() };
            let setting = vec![(format!("queue.{group}"), Some(queue.to_owned()))];
            client.admin().alter_topic(&jobs_topic(), setting, 0).await.unwrap();

            let expected: &[&str] = match queue {
                "isolation=uncommitted" => &["aborted", "aborted", "a", "b", "c", "aborted"],
                _ => &["a", "b", "c"],
            };
            let mut jobs = client.worker(group.clone()).concurrency(1).jobs().await.unwrap();
            assert_eq!(process_values(&mut jobs).await, expected, "{queue}");

            let found = client.admin().describe_queue(&group, &[jobs_topic()], None).await.unwrap().remove(0);
            let counts = (found.state.start, found.state.unsettled, found.state.expired, found.state.accepted);
            assert_eq!(counts, (9, 0, 0, expected.len() as u64), "{queue}");
        }
    });
}

#[test]
fn waiting_worker_gets_the_records_of_a_transaction_when_that_commits() {
    in_both_modes("", 0, async |_, client| {
        let mut jobs = start_worker(client, 1).await;
        let open = open_transaction(client, &jobs_topic(), &["a"]).await;
        timeout(Duration::from_secs(2), jobs.next()).await.unwrap_err();

        open.commit().await.unwrap();
        let job = timeout(Duration::from_millis(100), next_job(&mut jobs)).await.unwrap();
        job.done().await.unwrap();
        assert_eq!(queue_state(client).await.unsettled, 0);
    });
}

#[test]
fn scheduled_records_are_delivered_only_if_their_transaction_commits() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = setup(&cluster, 1, "", 0).await;
        let schedule = client.admin().ensure_schedule(&jobs_topic()).await.unwrap();
        let mut transactions = Vec::new();
        for value in ["aborted", "committed"] {
            let mut transaction = client.transaction();
            let record = Record::new(jobs_topic(), value).deliver_at(&schedule, cluster.now_ms() + 500);
            transaction.send(record).await.unwrap();
            transaction.write_records().await.unwrap();
            transactions.push(transaction);
        }

        let mut jobs = start_worker(&client, 1).await;
        assert!(process_values(&mut jobs).await.is_empty());
        transactions.pop().unwrap().commit().await.unwrap();
        drop(transactions);
        assert_eq!(process_values(&mut jobs).await, ["committed"]);

        let group = highwater_client::Admin::schedule_group();
        assert_eq!(client.admin().describe_queue(&group, &[schedule], None).await.unwrap()[0].state.unsettled, 0);
    });
}

#[test]
fn verdicts_and_results_commit_together_also_under_a_new_leader() {
    in_both_modes("backoff=0", 3, async |cluster, client| {
        create_results(client).await;
        let mut jobs = start_worker(client, 3).await;
        let [done, rejected, failed] = drain_jobs(&mut jobs).await.try_into().unwrap();
        let failed_offset = failed.record.offset;
        let mut transaction = result_of(client, done, "result").await;
        transaction.fail(rejected, Failure::dead("invalid"));
        transaction.fail(failed, "try again");

        let (committed, ()) = tokio::join!(transaction.commit(), replace_leader(cluster));
        committed.unwrap();
        assert_eq!(read_values(client, &RESULTS).await, ["result"]);

        let retry = next_job(&mut jobs).await;
        assert_eq!((retry.record.offset, retry.failures()), (failed_offset, 1));
        let mut only_verdict = client.transaction();
        only_verdict.done(retry);
        only_verdict.commit().await.unwrap();

        let state = wait_for_state(client, |state| state.unsettled == 0).await;
        assert_eq!((state.accepted, state.dead, state.leased, state.end), (2, 1, 0, 3));
    });
}

#[test]
fn lost_lease_fails_the_commit_and_the_other_jobs_return_without_an_attempt() {
    in_both_modes("", 2, async |_, client| {
        create_results(client).await;
        let mut jobs = start_worker(client, 2).await;
        let [lost, held] = drain_jobs(&mut jobs).await.try_into().unwrap();
        client.admin().purge_queue(&workers_group(), &jobs_topic(), 0, vec![(0, 1)]).await.unwrap();

        let mut transaction = result_of(client, lost, "result").await;
        transaction.done(held);
        let error = transaction.commit().await.unwrap_err();
        assert_eq!((error.kind(), error.maybe_done()), (ErrorKind::Lost, false), "{error}");

        let again = timeout(Duration::from_secs(1), next_job(&mut jobs)).await.unwrap();
        assert_eq!((again.record.offset, again.record.redelivered, again.failures()), (1, true, 0));
        assert!(read_values(client, &RESULTS).await.is_empty());
    });
}

#[test]
fn aborted_transaction_returns_its_jobs_to_the_application() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = setup(&cluster, 1, "", 1).await;
        create_results(&client).await;
        let mut jobs = start_worker(&client, 1).await;

        let transaction = result_of(&client, next_job(&mut jobs).await, "aborted").await;
        transaction.abort().remove(0).give_back().await.unwrap();
        let job = next_job(&mut jobs).await;
        assert_eq!((job.record.attempt, job.failures()), (1, 0));

        drop(result_of(&client, job, "dropped").await);
        assert_eq!(next_job(&mut jobs).await.failures(), 1);
    });
}

#[test]
fn staged_verdict_outlasts_its_lease_its_worker_and_its_leader_until_the_transaction_is_aborted() {
    in_both_modes("lease=2s", 1, async |cluster, client| {
        let unavailable = NewTopic::new(RESULTS).replication_factor(1);
        client.admin().create_topic(unavailable).await.unwrap();
        let results_node = cluster.leader(&RESULTS, 0).await;
        let leader = cluster.nodes().find(|node| *node != results_node).unwrap();
        client.admin().transfer_leader(&jobs_topic(), 0, leader).await.unwrap();
        let crashing = cluster.client().await;
        let mut crashing_jobs = start_worker(&crashing, 1).await;
        let transaction = result_of(&crashing, next_job(&mut crashing_jobs).await, "result").await;

        // The verdict is staged, but the result cannot be written.
        cluster.partition_clients_from(results_node);
        let commit = transaction.timeout(Duration::from_secs(30)).commit();
        timeout(Duration::from_secs(8), commit).await.unwrap_err();
        crashing.close();

        let client = &cluster.client().await;
        let mut jobs = start_worker(client, 1).await;
        sleep(Duration::from_secs(3)).await;
        replace_leader(cluster).await;
        timeout(Duration::from_secs(5), jobs.next()).await.unwrap_err();

        sleep(Duration::from_secs(20)).await;
        result_of(client, next_job(&mut jobs).await, "retried").await.commit().await.unwrap();
        assert_eq!(read_values(client, &RESULTS).await, ["retried"]);
    });
}

#[test]
fn job_of_a_failed_commit_returns_although_the_abort_cannot_reach_the_partition_of_its_results() {
    TestCluster::builder().seed(41).run(async |cluster| {
        let client = setup(&cluster, 1, "", 1).await;
        client.admin().create_topic(NewTopic::new(RESULTS).replication_factor(1)).await.unwrap();
        let results_node = cluster.leader(&RESULTS, 0).await;
        let mut jobs = start_worker(&client, 1).await;
        let mut transaction = result_of(&client, next_job(&mut jobs).await, "a").await.timeout(Duration::from_secs(5));
        transaction.write_records().await.unwrap();

        cluster.kill(results_node);
        transaction.send(Record::new(RESULTS, "b")).await.unwrap();
        assert!(!transaction.commit().await.unwrap_err().maybe_done());
        assert_eq!(next_job(&mut jobs).await.failures(), 0);
    });
}
