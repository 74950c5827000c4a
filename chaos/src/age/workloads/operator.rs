//! The administration of a cluster, through the native client.

use super::{
    Life,
    native::{next_job, send_all},
    topic,
};
use crate::age::cluster::NODES;
use anyhow::Result;
use highwater::{
    Client, GroupName, NewQueue, NewTopic, NodeId, Position, Record, TopicName,
    types::security::{
        Acl, EntityName, Operation, PatternType, Principal, QuotaEntity, QuotaKind, ResourceType, UserName,
    },
};
use std::time::Duration;

/// Topics that one lasting client creates, uses and deletes.
pub(super) async fn topics(mut life: Life) -> Result<()> {
    const READERS: GroupName = GroupName::from_static("readers");
    const WORKERS: GroupName = GroupName::from_static("workers");
    let client = life.cluster.connect().await?;
    let admin = client.admin();
    open_all_pipelines(&client).await?;

    while let Some(generation) = life.next().await {
        let name: TopicName = generation.name("passing")?;
        admin.create_topic(NewTopic::new(name.clone()).setting("cleanup.policy", "compact")).await?;
        admin.ensure_queue(NewQueue::new(WORKERS, [name.clone()])).await?;
        client.publish(Record::new(name.clone(), "value").key("key")).await?;

        let mut consumer = client.consumer().start(Position::Earliest).join(READERS, [name.clone()]).await?;
        consumer.batch().await?.commit().await?;
        consumer.close().await?;
        let mut jobs = client.worker(WORKERS).topics([name.clone()]).jobs().await?;
        next_job(&mut jobs).await?.done().await?;
        jobs.close().await;

        admin.alter_topic(&name, Vec::new(), 2).await?;
        admin.delete_topic(&name).await?;
    }
    Ok(())
}

/// Fills a client's pool of streams for produce requests. A topic's random id selects one of 16 to each node, so one new
/// topic in each generation would take hundreds of generations to fill it.
async fn open_all_pipelines(client: &Client) -> Result<()> {
    const WIDE: TopicName = topic("wide");
    let partitions = 16 * u32::from(NODES);
    client.admin().create_topic(NewTopic::new(WIDE).partitions(partitions).replication_factor(1)).await?;
    for partition in 0..partitions {
        client.publish(Record::new(WIDE, "value").partition(partition)).await?;
    }
    client.admin().purge_topic(&WIDE).await?;
    Ok(())
}

/// Topics that are written once, and whose records the periodic checks must not read again and again.
pub(super) async fn idle_topics(mut life: Life) -> Result<()> {
    const ARCHIVE: TopicName = topic("idle-archive");
    const TABLE: TopicName = topic("idle-table");
    const BACKLOG: TopicName = topic("idle-backlog");
    const LIFETIME: Duration = Duration::from_secs(3_650 * 86_400);
    let lifetime_ms = u64::try_from(LIFETIME.as_millis())?;

    let compacted = |name| NewTopic::new(name).setting("cleanup.policy", "compact");
    let table = compacted(TABLE).setting("kafka.segment.ms", lifetime_ms.to_string());
    let client = life.create_topics([NewTopic::new(ARCHIVE).retention(LIFETIME), table, compacted(BACKLOG)]).await?;
    client.admin().ensure_queue(NewQueue::new(GroupName::from_static("absent"), [BACKLOG])).await?;

    for topic in [ARCHIVE, TABLE, BACKLOG] {
        send_all(&client, (0..20).map(|n| Record::new(topic.clone(), vec![7; 200]).key(n.to_string()))).await?;
    }
    let schedule = client.admin().ensure_schedule(&ARCHIVE).await?;
    client.publish(Record::new(ARCHIVE, "distant").deliver_at(&schedule, life.cluster.now_ms() + lifetime_ms)).await?;

    while life.next().await.is_some() {}
    Ok(())
}

/// Users, ACLs and quotas that come and go, and tokens that are left to expire.
pub(super) async fn security(mut life: Life) -> Result<()> {
    let admin = life.cluster.connect().await?.admin();
    let lasting: UserName = "service".parse()?;

    while let Some(generation) = life.next().await {
        admin.create_token(&lasting, Some(Duration::from_secs(3_600)), "short-lived").await?;

        let user: UserName = generation.name("user")?;
        let principal: Principal = format!("User:{user}").parse()?;
        let acl = Acl::allow(principal, Operation::Read, ResourceType::Topic, PatternType::Literal, user.to_string());
        let entity = QuotaEntity { user: Some(EntityName::Named(user.to_string())), client_id: None };
        admin.create_token(&user, None, "lasting").await?;
        admin.create_acls([acl.clone()]).await?;
        admin.set_quota(entity.clone(), QuotaKind::Requests, Some(100)).await?;

        admin.set_quota(entity, QuotaKind::Requests, None).await?;
        admin.delete_acls([acl]).await?;
        admin.delete_user(&user).await?;
    }
    Ok(())
}

/// A partition whose leader changes again and again, and the monitoring of the cluster.
pub(super) async fn leaders(mut life: Life) -> Result<()> {
    const WANDERING: TopicName = topic("wandering");
    let client = life.create_topics([NewTopic::new(WANDERING)]).await?;

    while life.next().await.is_some() {
        for node in 1..=u32::from(NODES) {
            client.admin().transfer_leader(&WANDERING, 0, NodeId(node)).await?;
            client.publish(Record::new(WANDERING, "record")).await?;
            life.cluster.node(node).metrics();
        }
        client.admin().cluster_health().await?;
    }
    Ok(())
}
