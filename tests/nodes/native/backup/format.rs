//! The format of backups, checked against the golden backup, and the rejection of every kind of damage to that backup.
//!
//! `HIGHWATER_GOLDEN=write` writes the golden backup if it is missing.

use super::*;
use highwater_client::{EncryptionKeys, verify_backup, verify_encrypted_backup};
use std::{collections::BTreeMap, fs, path::PathBuf};

const MANIFEST: &str = "manifest.json";
const CHECKSUMS: &str = "SHA256SUMS";
const BATCHES: &str = "topic0-partition0.batches";

fn golden() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/backup/v1")
}

fn read_files(directory: &Path) -> BTreeMap<String, Vec<u8>> {
    let entries = fs::read_dir(directory).unwrap().map(Result::unwrap);
    entries.map(|entry| (entry.file_name().into_string().unwrap(), fs::read(entry.path()).unwrap())).collect()
}

fn copy_of_golden() -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    read_files(&golden()).iter().for_each(|(name, bytes)| fs::write(directory.path().join(name), bytes).unwrap());
    directory
}

/// Replaces a file together with its checksum, as an operator would who edits a backup.
fn replace_with_checksum(directory: &Path, name: &str, bytes: &[u8]) {
    let checksum = |bytes: &[u8]| -> String {
        ring::digest::digest(&ring::digest::SHA256, bytes).as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
    };
    let old = checksum(&fs::read(directory.join(name)).unwrap());
    let checksums = fs::read_to_string(directory.join(CHECKSUMS)).unwrap().replace(&old, &checksum(bytes));
    fs::write(directory.join(CHECKSUMS), checksums).unwrap();
    fs::write(directory.join(name), bytes).unwrap();
}

async fn rejection(directory: &Path) -> String {
    verify_backup(directory, |_| {}).await.map_or_else(|error| error.to_string(), |_| "accepted".into())
}

async fn write_golden(cluster: &TestCluster, client: &Client) {
    let topic = NewTopic::new(ORDERS).partitions(2).setting("queue.billing", "attempts=3 filter=region = 'eu'");
    client.admin().create_topic(topic.setting("retention.ms", "86400000")).await.unwrap();
    for _ in 0..2 {
        let records = [numbered(0, 3), numbered(1, 1)].concat().into_iter();
        send_all(client, records.map(|it| it.key("key").header("region", "eu").timestamp(1_000)).collect()).await;
    }
    delete_records(cluster, client, 0, 1).await;
    delete_records(cluster, client, 1, 2).await;
    client.admin().purge_queue(&BILLING, &ORDERS, 0, vec![(3, 5)]).await.unwrap();
    commit(cluster, client, AUDIT, 0, 4).await;
    backup(client, &golden()).await;
}

#[test]
fn golden_backup_of_version_2_is_restored_with_the_gaps_in_its_batch() {
    let golden = golden().with_file_name("v2");
    if std::env::var_os("HIGHWATER_GOLDEN").is_some_and(|value| value == "write") && !golden.exists() {
        TestCluster::builder().nodes(1).run(async |cluster| {
            let client = cluster.client().await;
            let topic = NewTopic::new(ORDERS).setting("cleanup.policy", "compact");
            client.admin().create_topic(topic.setting("max.compaction.lag.ms", "1000")).await.unwrap();
            send_all(&client, ["a", "b", "c", "b"].map(|key| Record::new(ORDERS, key).key(key)).into()).await;
            sleep_secs(120).await;
            client.admin().ensure_queue(highwater_client::NewQueue::new(BILLING, [ORDERS])).await.unwrap();
            backup(&client, &golden).await;
        });
    }

    let directory = tempfile::tempdir().unwrap();
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = cluster.client().await;
        restore(&client, &golden, RestoreOptions::default()).await.unwrap();
        assert_eq!(unsettled(&client, &BILLING, &ORDERS).await, [0, 2, 3]);
        backup(&client, directory.path()).await;
    });
    let (original, copy) = (read_files(&golden), read_files(directory.path()));
    assert!(String::from_utf8_lossy(&copy[MANIFEST]).contains(r#""version": 2"#));
    assert_eq!(copy[BATCHES].len(), original[BATCHES].len());
}

#[test]
fn encrypted_backup_hides_its_contents_needs_its_key_and_takes_no_file_of_another() {
    let keys = |digits: &[&str]| {
        EncryptionKeys::parse(&Vec::from_iter(digits.iter().map(|digit| digit.repeat(64))).join("\r\n")).unwrap()
    };
    let (encrypted, directory) = (golden().with_file_name("v3"), tempfile::tempdir().unwrap());
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = cluster.client().await;
        let plain = restore(&client, &golden(), RestoreOptions::default().keys(keys(&["a"]))).await.unwrap();
        assert!(plain.warnings.concat().contains("not encrypted"));
        let is_new = std::env::var_os("HIGHWATER_GOLDEN").is_some_and(|value| value == "write") && !encrypted.exists();
        for directory in [directory.path()].into_iter().chain(is_new.then_some(&*encrypted)) {
            client.admin().backup_topic_encrypted(&ORDERS, directory, &keys(&["a"]), drop).await.unwrap();
        }

        for (name, directory) in [("new", directory.path()), ("golden", &encrypted)] {
            let name = TopicName::from_static(name);
            assert!(rejection(directory).await.contains("a key that was not given"));
            restore(&client, directory, RestoreOptions::default().name(name.clone()).keys(keys(&["b", "a"])))
                .await
                .unwrap();
            assert_eq!(records(&client, &name).await, records(&client, &ORDERS).await);
        }
        let text =
            String::from_utf8_lossy(&Vec::from_iter(read_files(directory.path()).into_values()).concat()).into_owned();
        assert!(!text.contains("region") && !text.contains("orders"));

        replace_with_checksum(directory.path(), BATCHES, &read_files(&encrypted)[BATCHES]);
        let error = verify_encrypted_backup(directory.path(), &keys(&["a"]), drop).await.unwrap_err();
        assert!(error.to_string().contains("does not match its checksum"), "{error}");
    });
}

#[test]
fn golden_backup_is_restored_and_a_backup_of_the_result_has_the_same_format() {
    let directory = tempfile::tempdir().unwrap();
    if std::env::var_os("HIGHWATER_GOLDEN").is_some_and(|value| value == "write") && !golden().exists() {
        TestCluster::builder().nodes(1).run(async |cluster| write_golden(&cluster, &cluster.client().await).await);
    }

    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = cluster.client().await;
        restore(&client, &golden(), RestoreOptions::default()).await.unwrap();
        let record = |offset: u64| -> Stored {
            let value = (offset % 3).to_string().into();
            (0, offset, 1_000, Some("key".into()), Some(value), vec![RecordHeader::new("region", "eu")])
        };
        assert_eq!(records(&client, &ORDERS).await, (1..6).map(record).collect::<Vec<_>>());
        assert_eq!(ranges(&client, &ORDERS).await, [(1, 6), (2, 2)]);
        assert_eq!(unsettled(&client, &BILLING, &ORDERS).await, [1, 2, 5]);
        assert_eq!(client.admin().committed(&AUDIT, &ORDERS).await.unwrap(), [(0, 4)].into());
        backup(&client, directory.path()).await;
    });

    let comparable = |directory: &Path| {
        let files = read_files(directory);
        let mut manifest: serde_json::Value = serde_json::from_slice(&files[MANIFEST]).unwrap();
        // Earlier releases skip the fields that were added since.
        for (parent, field) in [
            ("", "created_ms"),
            ("", "defaults"),
            ("", "warnings"),
            ("/topics/0", "states"),
            ("/topics/0/groups/0", "config"),
        ] {
            manifest.pointer_mut(parent).unwrap().as_object_mut().unwrap().remove(field);
        }
        (
            manifest,
            files
                .into_iter()
                .map(|(name, bytes)| (name, bytes.len()))
                .filter(|it| it.0 != MANIFEST)
                .collect::<Vec<_>>(),
        )
    };
    assert_eq!(comparable(directory.path()), comparable(&golden()));
}

#[tokio::test]
async fn changed_truncated_extended_or_missing_file_is_rejected_by_name() {
    let directory = copy_of_golden();
    assert_eq!(rejection(directory.path()).await, "accepted");

    for (name, intact) in read_files(directory.path()) {
        let path = directory.path().join(&name);
        let step = if name == BATCHES { 1 } else { 7 };
        let positions = (0..intact.len()).step_by(step).chain(intact.len().checked_sub(1));

        let mut damaged = vec![[&intact[..], b"\n"].concat()];
        for position in positions {
            let mut flipped = intact.clone();
            flipped[position] ^= 1 << (position % 8);
            damaged.extend([flipped, intact[..position].to_vec()]);
        }
        for bytes in damaged {
            fs::write(&path, &bytes).unwrap();
            let message = rejection(directory.path()).await;
            assert!(message.contains(&name), "{name} as {:?}: {message}", String::from_utf8_lossy(&bytes));
        }

        fs::remove_file(&path).unwrap();
        let message = rejection(directory.path()).await;
        assert!(message.contains(&format!("{name} is missing")), "{message}");
        fs::write(&path, intact).unwrap();
    }
}

#[tokio::test]
async fn backup_that_contradicts_itself_is_rejected_despite_matching_checksums() {
    let manifest = fs::read_to_string(golden().join(MANIFEST)).unwrap();
    let long_metadata = format!(r#""metadata": "{}"#, "x".repeat(5_000));
    let mut repeated: serde_json::Value = serde_json::from_str(&manifest).unwrap();
    repeated["topics"] = serde_json::json!([repeated["topics"][0], repeated["topics"][0]]);
    let repeated = repeated.to_string();
    for (old, new, expected) in [
        (manifest.as_str(), repeated.as_str(), r#"invalid field "name""#),
        (r#""metadata": ""#, long_metadata.as_str(), r#"invalid field "groups""#),
        ("attempts=3", "attempts=3 colour=red", r#"invalid field "settings""#),
        (r#""version": 1"#, r#""version": 4"#, "manifest.json has format version 4"),
        (r#""version": 1"#, r#""version": 1, "later": []"#, "accepted"),
        (r#""end": 6"#, r#""end": 7"#, "partition0.batches ends at offset 6 instead of 7"),
        (r#""first_offset": 0"#, r#""first_offset": 1"#, "partition0.batches has a batch with offset 0 at offset 1"),
        (r#""log_start": 1"#, r#""log_start": 9"#, r#"invalid field "partitions""#),
        (r#""offset": 4"#, r#""offset": 7"#, r#"invalid field "groups""#),
        (r#""name": "billing""#, r#""name": "other""#, r#"invalid field "queues""#),
        (r#""name": "orders""#, r#""name": "a/b""#, "manifest.json is not a valid manifest"),
    ] {
        let directory = copy_of_golden();
        replace_with_checksum(directory.path(), MANIFEST, manifest.replacen(old, new, 1).as_bytes());
        let message = rejection(directory.path()).await;
        assert!(manifest.contains(old) && message.contains(expected), "{new}: {message}");
    }

    // The two batches have the same size.
    let directory = copy_of_golden();
    let mut batches = fs::read(golden().join(BATCHES)).unwrap();
    let half = batches.len() / 2;
    batches.rotate_left(half);
    replace_with_checksum(directory.path(), BATCHES, &batches);
    assert!(rejection(directory.path()).await.ends_with("has a batch with offset 3 at offset 0"));
}

#[test]
fn restore_of_a_damaged_backup_changes_nothing() {
    let directory = copy_of_golden();
    let mut batches = fs::read(golden().join(BATCHES)).unwrap();
    *batches.last_mut().unwrap() ^= 1;
    fs::write(directory.path().join(BATCHES), batches).unwrap();

    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = cluster.client().await;
        let error = restore(&client, directory.path(), RestoreOptions::default()).await.unwrap_err();
        assert!(matches!(&error, BackupError::Damaged { path, .. } if path.ends_with(BATCHES)), "{error}");
        assert_eq!(client.admin().topics().await.unwrap(), []);
        assert_eq!(client.admin().groups().await.unwrap().groups, []);
    });
}
