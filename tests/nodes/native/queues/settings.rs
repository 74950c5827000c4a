//! Tests of queue definitions on a simulated cluster: many queues on one topic, and changes that race each other.

use super::*;
use highwater_client::NewQueue;
use highwater_protocol::{limits, types::QueueMode};

#[test]
fn each_of_a_thousand_queues_on_one_topic_gets_the_records() {
    TestCluster::builder().seed(61).run(|cluster| async move {
        let client = cluster.client().await;
        let admin = client.admin();
        let group = |n: u32| format!("q{n:04}").parse::<GroupName>().unwrap();
        let queues = (0..1_000).map(|n| NewQueue::new(group(n), []).setting());
        let topic = queues.fold(NewTopic::new(jobs_topic()).partitions(1), |it, (name, text)| it.setting(name, text));
        admin.create_topic(topic).await.unwrap();
        admin.ensure_queue(NewQueue::new(group(1_000), [jobs_topic()])).await.unwrap();
        produce(&client, 0..3).await;

        for n in [0, 32, 999, 1_000] {
            if n == 999 {
                replace_leader(&cluster).await;
            }
            let mut jobs = client.worker(group(n)).concurrency(3).jobs().await.unwrap();
            for expected in 0..3 {
                let job = next_job(&mut jobs).await;
                assert_eq!(record_number(&job.record), expected, "queue {n}");
                job.done().await.unwrap();
            }
        }

        for (n, unsettled) in [(0, 0), (31, 3), (32, 0), (998, 3), (1_000, 0)] {
            let states = admin.describe_queue(&group(n), &[jobs_topic()], None).await.unwrap();
            assert_eq!(states[0].state.unsettled, unsettled, "queue {n}");
        }
    });
}

#[test]
fn queue_options_of_the_library_are_stored_in_a_new_cluster() {
    TestCluster::builder().nodes(1).seed(62).run(|cluster| async move {
        let admin = cluster.client().await.admin();
        admin.create_topic(NewTopic::new(jobs_topic())).await.unwrap();
        let queue = NewQueue::new(workers_group(), [jobs_topic()]).attempts(2).timeout(Duration::from_secs(90));
        admin.ensure_queue(queue.priorities().filter("region IN ('eu', 'us')".parse().unwrap())).await.unwrap();

        let (_, text) = admin.describe_topic(&jobs_topic()).await.unwrap().settings.remove(0);
        assert!(text.ends_with(" timeout=90s priorities=on filter=region IN ('eu', 'us')"), "{text}");
        assert_eq!(admin.queues_of(&workers_group()).await.unwrap()[&jobs_topic()].attempts_max, 2);
        let node = cluster.node(cluster.nodes().next().unwrap()).unwrap();
        assert_eq!(node.controller().feature_level(), limits::FEATURE_LEVEL);
    });
}

#[test]
fn of_two_concurrent_changes_that_together_form_a_dead_letter_cycle_one_is_rejected() {
    TestCluster::builder().seed(63).run(|cluster| async move {
        let admin = cluster.client().await.admin();
        let [a, b] = ["a", "b"].map(|name| name.parse::<TopicName>().unwrap());
        for topic in [&a, &b] {
            admin.create_topic(NewTopic::new(topic.clone())).await.unwrap();
        }

        let link = async |from: &TopicName, to: &TopicName| {
            admin.alter_topic(from, vec![("queue.w".into(), Some(format!("dead={to}")))], 0).await
        };
        let (first, second) = tokio::join!(link(&a, &b), link(&b, &a));
        let errors: Vec<_> = [first, second].into_iter().filter_map(Result::err).collect();
        assert_eq!(errors.len(), 1, "{errors:?}");
        assert_eq!(errors[0].code(), Some(Code::BadSetting));
        assert!(errors[0].to_string().contains("cycle"), "{}", errors[0]);
    });
}

#[test]
fn adding_partitions_to_a_topic_with_a_keyed_queue_is_rejected_with_the_safe_procedure() {
    TestCluster::builder().nodes(1).seed(64).run(|cluster| async move {
        let admin = setup(&cluster, 1, "mode=keyed", 0).await.admin();
        let error = admin.alter_topic(&jobs_topic(), Vec::new(), 4).await.unwrap_err();
        assert_eq!(error.code(), Some(Code::BadSetting));
        assert!(error.to_string().contains("mode=any"), "{error}");

        let set_mode = |mode: QueueMode| vec![("queue.workers".to_owned(), Some(format!("mode={mode}")))];
        admin.alter_topic(&jobs_topic(), set_mode(QueueMode::Any), 0).await.unwrap();
        admin.alter_topic(&jobs_topic(), Vec::new(), 4).await.unwrap();
        admin.alter_topic(&jobs_topic(), set_mode(QueueMode::Keyed), 0).await.unwrap();
    });
}

#[test]
fn verdict_for_a_removed_queue_fails_promptly_and_names_the_queue() {
    TestCluster::builder().nodes(1).seed(65).run(|cluster| async move {
        let client = setup(&cluster, 1, "", 1).await;
        let mut jobs = start_worker(&client, 1).await;
        let job = next_job(&mut jobs).await;
        let admin = cluster.client().await.admin();
        admin.alter_topic(&jobs_topic(), vec![("queue.workers".into(), None)], 0).await.unwrap();

        let result = timeout(Duration::from_secs(5), job.done()).await.expect("the verdict should be given up");
        assert!(matches!(result, Err(WorkError::NoQueue { .. })), "{result:?}");
    });
}
