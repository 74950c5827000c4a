//! The last phase of the work queue workload: waits until schedule and queue are empty, and records the broker's
//! counts, the contents of the queue's topic and the dead letters.

use super::{
    DELAY_HEADER, NUMBER_HEADER, QueueHarness, RETRY_DELAY, header_value, job_digest, parse_number, queue_topic,
    schedule_topic, worker_group,
};
use highwater_checker::history::{EventKind, QueueEvent};
use highwater_client::{Admin, AdminError, Client, Delivery, QueueState};
use highwater_protocol::{
    api::Code,
    types::{GroupName, TopicName},
};
use std::time::Duration;

/// Id in the history of the client that records the final outcomes of the jobs.
const AUDITOR_CLIENT_ID: u32 = 98;
/// Time after the last due time for which the schedule may still hold jobs.
const SCHEDULE_GRACE: Duration = Duration::from_secs(15);
/// Time for the jobs that were being copied when the schedule was purged to arrive in the queue's topic.
const PURGE_SETTLING_TIME: Duration = Duration::from_secs(2);

/// Waits until schedule and queue are empty, and records the jobs' outcomes.
pub async fn drain_and_record_outcomes(harness: &impl QueueHarness) {
    let client = harness.connect(AUDITOR_CLIENT_ID).await;
    let record = |event| harness.record(AUDITOR_CLIENT_ID, event);
    let group = worker_group(harness);

    drain_schedule(harness, &client).await;
    for QueueState { partition, state, .. } in wait_until_empty(harness, &client, &group, queue_topic()).await {
        let settled = [state.accepted, state.dead, state.expired, state.purged];
        record(EventKind::QueueTotals { partition, end: state.end, settled });
    }

    for stored in read_topic(harness, &client, &queue_topic()).await {
        let Delivery { partition, offset, .. } = stored;
        let job = parse_number(header_value(&stored.headers, NUMBER_HEADER));
        record(EventKind::Queue(QueueEvent::Stored { partition, offset, job, digest: digest_of(&stored) }));
        if header_value(&stored.headers, DELAY_HEADER).is_some() {
            record(EventKind::JobReleased { partition, job });
        }
    }

    let dead_letter_topic: TopicName = format!("work.{group}.dead").parse().expect("a valid topic name");
    for dead_letter in read_topic(harness, &client, &dead_letter_topic).await {
        let number = |header| parse_number(header_value(&dead_letter.headers, header));
        record(EventKind::DeadLetter {
            partition: u32::try_from(number("dead-letter-partition")).unwrap_or(u32::MAX),
            offset: number("dead-letter-offset"),
            digest: Some(digest_of(&dead_letter)),
        });
    }

    record(EventKind::Queue(QueueEvent::Audited));
    client.close();
}

fn digest_of(record: &Delivery) -> u64 {
    job_digest(record.key.as_deref(), record.value.as_deref(), &record.headers)
}

/// Waits until the schedule is empty. Jobs that are long overdue are purged: the leader's clock may be minutes behind.
async fn drain_schedule(harness: &impl QueueHarness, client: &Client) {
    let group = Admin::schedule_group();
    let timeout = Duration::from_millis(harness.workload().delay_ms_max()) + SCHEDULE_GRACE;
    if let Ok(states) = tokio::time::timeout(timeout, wait_until_empty(harness, client, &group, schedule_topic())).await
    {
        // A schedule counts the jobs that it released as dead.
        let released = states.iter().map(|it| it.state.dead).sum();
        return harness.record(AUDITOR_CLIENT_ID, EventKind::ScheduleTotals { released });
    }

    harness.record(AUDITOR_CLIENT_ID, EventKind::Queue(QueueEvent::SchedulePurged));
    let admin = client.admin();
    loop {
        let states = admin.describe_queue(&group, &[schedule_topic()], None).await;
        harness.set_wait_reason(format!("the schedule to be purged (last state: {states:?})"));
        if states.as_ref().is_ok_and(|states| states.iter().all(|it| it.state.unsettled == 0)) {
            return;
        }
        for QueueState { partition, state, .. } in states.into_iter().flatten() {
            let _ = admin.purge_queue(&group, &schedule_topic(), partition, vec![(0, state.end)]).await;
        }
        tokio::time::sleep(PURGE_SETTLING_TIME).await;
    }
}

pub(crate) async fn wait_until_empty(
    harness: &impl QueueHarness,
    client: &Client,
    group: &GroupName,
    topic: TopicName,
) -> Vec<QueueState> {
    loop {
        match client.admin().describe_queue(group, std::slice::from_ref(&topic), None).await {
            Ok(states) if states.iter().all(|it| it.state.unsettled == 0) => return states,
            states => harness.set_wait_reason(format!("the queue of topic {topic} to drain (last state: {states:?})")),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Reads all records of a topic; none, if there is no such topic.
pub(crate) async fn read_topic(harness: &impl QueueHarness, client: &Client, topic: &TopicName) -> Vec<Delivery> {
    loop {
        let read_all = async {
            let mut records = Vec::new();
            if topic_exists(&client.admin(), topic).await? {
                let mut reader = client.read_all(topic).await?;
                while let Some(batch) = reader.next().await? {
                    records.extend(batch);
                }
            }
            anyhow::Ok(records)
        };
        match read_all.await {
            Ok(records) => return records,
            Err(error) => harness.set_wait_reason(format!("a complete read of topic {topic} (last error: {error})")),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Whether a topic exists. The list of a node that is catching up may lack it, so only the controller can deny that: it
/// rejects an empty change of an unknown topic.
async fn topic_exists(admin: &Admin, topic: &TopicName) -> Result<bool, AdminError> {
    if admin.topics().await?.iter().any(|known| known.name == *topic) {
        return Ok(true);
    }
    match admin.alter_topic(topic, Vec::new(), 0).await {
        Err(error) if error.code() == Some(Code::UnknownTopic) => Ok(false),
        result => result.map(|()| true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_client::NewTopic;
    use highwater_node::testing::TestCluster;

    #[test]
    fn audit_does_not_take_a_topic_for_missing_because_a_stale_node_lacks_it() {
        TestCluster::builder().run(async |cluster| {
            let auditor = cluster.client().await;
            let admin = auditor.admin();
            assert!(!topic_exists(&admin, &queue_topic()).await.unwrap());

            // Only the clients that exist by now are cut off.
            let stale = cluster.nodes().last().unwrap();
            cluster.nodes().filter(|node| *node != stale).for_each(|node| cluster.partition_clients_from(node));
            cluster.isolate(stale);
            tokio::time::sleep(Duration::from_secs(5)).await;
            while let Err(error) = cluster.client().await.admin().create_topic(NewTopic::new(queue_topic())).await {
                if error.code() == Some(Code::TopicExists) {
                    break;
                }
            }

            assert!(admin.topics().await.unwrap().iter().all(|topic| topic.name != queue_topic()));
            assert!(!matches!(topic_exists(&admin, &queue_topic()).await, Ok(false)));
        });
    }
}
