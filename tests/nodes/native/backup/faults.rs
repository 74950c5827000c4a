//! Backups and restores during leader changes, retention and writes, and restores that are interrupted.

use super::*;
use highwater_client::{BackupProgress, BackupStage, Code};
use highwater_protocol::types::RESTORE_SETTING;
use tokio::sync::Notify;

/// The number of records of 128 KiB, each in a batch of its own: several fetches, and more chunks than are in flight.
const RECORDS: u64 = 24;

async fn setup(cluster: &TestCluster) -> Client {
    let client = cluster.client().await;
    client.admin().create_topic(NewTopic::new(ORDERS).setting("queue.billing", "")).await.unwrap();
    for n in 0..RECORDS {
        send_all(&client, vec![Record::new(ORDERS, vec![n.to_le_bytes()[0]; 128 << 10])]).await;
    }
    client
}

/// Runs `operation` until it has handled some records in this stage, and leaves it suspended there.
async fn run_until_started(operation: impl Future, started: &Notify) {
    tokio::select! {
        biased;
        () = started.notified() => {}
        _ = operation => panic!("the operation ended before its first records"),
    }
}

fn notify_in(stage: BackupStage, started: &Notify) -> impl Fn(BackupProgress) + Sync + '_ {
    move |progress| {
        if progress.stage == stage && progress.records > 0 {
            started.notify_one();
        }
    }
}

#[test]
fn backup_and_restore_continue_when_the_leader_is_killed() {
    let directory = tempfile::tempdir().unwrap();
    TestCluster::builder().seed(3).run(async |cluster| {
        let client = setup(&cluster).await;
        let admin = client.admin();
        let expected = records(&client, &ORDERS).await;

        let started = Notify::new();
        let topic = ORDERS;
        let mut saving =
            Box::pin(admin.backup_topic(&topic, directory.path(), notify_in(BackupStage::Saving, &started)));
        run_until_started(&mut saving, &started).await;
        let leader = cluster.leader(&ORDERS, 0).await;
        cluster.kill(leader);
        let (saved, ()) = tokio::join!(saving, send_all(&client, numbered(0, 3)));
        assert_eq!(saved.unwrap().topics[0].records, RECORDS, "the backup should end where the topic did at its start");
        cluster.start(leader).await;

        let started = Notify::new();
        let options = as_copy();
        let on_progress = notify_in(BackupStage::Restoring, &started);
        let mut restoring = Box::pin(admin.restore_topic(directory.path(), &options, on_progress));
        run_until_started(&mut restoring, &started).await;
        cluster.lose_power(cluster.leader(&COPY, 0).await);
        restoring.await.unwrap();
        assert!(records(&client, &COPY).await == expected);

        // With a node down, too.
        backup(&client, &directory.path().join("second")).await;
    });
}

#[test]
fn backup_that_retention_overtakes_starts_at_the_new_log_start_and_reports_the_loss() {
    let directory = tempfile::tempdir().unwrap();
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = setup(&cluster).await;
        let admin = client.admin();

        let started = Notify::new();
        let topic = ORDERS;
        let mut saving =
            Box::pin(admin.backup_topic(&topic, directory.path(), notify_in(BackupStage::Saving, &started)));
        run_until_started(&mut saving, &started).await;
        delete_records(&cluster, &client, 0, 20).await;
        assert_eq!(saving.await.unwrap().deleted_records, 20);

        restore(&client, directory.path(), as_copy()).await.unwrap();
        assert_eq!(ranges(&client, &COPY).await, [(20, RECORDS)]);
        assert!(records(&client, &COPY).await == records(&client, &ORDERS).await);
    });
}

#[test]
fn backup_that_fails_removes_its_files_and_one_that_is_interrupted_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = setup(&cluster).await;
        let admin = client.admin();

        let started = Notify::new();
        let topic = ORDERS;
        let mut saving =
            Box::pin(admin.backup_topic(&topic, directory.path(), notify_in(BackupStage::Saving, &started)));
        run_until_started(&mut saving, &started).await;
        let error = restore(&client, directory.path(), as_copy()).await.unwrap_err();
        assert!(matches!(error, BackupError::Incomplete { .. }), "{error}");

        admin.delete_topic(&ORDERS).await.unwrap();
        let error = saving.await.unwrap_err();
        assert!(matches!(&error, BackupError::Cluster(it) if it.code() == Some(Code::UnknownTopic)), "{error}");
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
    });
}

#[test]
fn interrupted_restore_serves_no_clients_until_it_is_repeated() {
    let directory = tempfile::tempdir().unwrap();
    let [first, second] = ["first", "second"].map(|name| directory.path().join(name));
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = setup(&cluster).await;
        let admin = client.admin();
        admin.purge_queue(&BILLING, &ORDERS, 0, vec![(0, RECORDS - 1)]).await.unwrap();
        let id = backup(&client, &first).await.id;
        sleep_secs(1).await;
        backup(&client, &second).await;

        let started = Notify::new();
        let options = as_copy();
        let restoring = admin.restore_topic(&first, &options, notify_in(BackupStage::Restoring, &started));
        run_until_started(restoring, &started).await;
        let described = admin.describe_topic(&COPY).await.unwrap();
        assert!(described.settings.contains(&(RESTORE_SETTING.into(), id)), "{described:?}");

        let producer = client.producer().build();
        let mut receipt = Box::pin(producer.send(Record::new(COPY, "early")).await.unwrap());
        assert!(timeout(Duration::from_secs(2), &mut receipt).await.is_err());
        let mut consumer = client.consumer().assign([(COPY, 0, Position::Offset(0))]).await.unwrap();
        assert!(consumer.poll(Duration::from_secs(2)).await.unwrap().is_empty());

        let error = admin.backup_topic(&COPY, &directory.path().join("third"), |_| {}).await.unwrap_err();
        assert!(matches!(error, BackupError::Restoring { .. }), "{error}");
        let error = restore(&client, &second, as_copy()).await.unwrap_err();
        assert!(matches!(error, BackupError::Restoring { .. }), "{error}");

        restore(&client, &first, as_copy()).await.unwrap();
        assert_eq!(receipt.await.unwrap().offset, Some(RECORDS), "a waiting producer should append after the backup");
        assert_eq!(consumer.poll(TIMEOUT).await.unwrap()[0].offset, 0);
        assert!(records(&client, &COPY).await.starts_with(&records(&client, &ORDERS).await));
        assert_eq!(unsettled(&client, &BILLING, &COPY).await, [RECORDS - 1, RECORDS]);
    });
}

#[test]
fn restored_records_keep_their_age_unless_it_is_reset() {
    let directory = tempfile::tempdir().unwrap();
    let builder = TestCluster::builder().nodes(1).configure(|config| config.retention.check_ms = 1_000);
    builder.run(async |cluster| {
        let client = cluster.client().await;
        client.admin().create_topic(NewTopic::new(ORDERS).setting("retention.ms", "10000")).await.unwrap();
        send_all(&client, numbered(0, 3)).await;
        delete_records(&cluster, &client, 0, 3).await;
        send_all(&client, numbered(0, 3)).await;
        backup(&client, directory.path()).await;
        sleep_secs(15).await;
        assert_eq!(ranges(&client, &ORDERS).await, [(6, 6)]);

        let summary = restore(&client, directory.path(), as_copy()).await.unwrap();
        assert!(summary.warnings[0].contains("--reset-age"), "{summary:?}");
        sleep_secs(3).await;
        assert_eq!(ranges(&client, &COPY).await, [(6, 6)]);

        client.admin().delete_topic(&COPY).await.unwrap();
        restore(&client, directory.path(), as_copy().reset_age()).await.unwrap();
        sleep_secs(5).await;
        assert_eq!(ranges(&client, &COPY).await, [(3, 6)]);
        sleep_secs(10).await;
        assert_eq!(ranges(&client, &COPY).await, [(6, 6)]);
    });
}
