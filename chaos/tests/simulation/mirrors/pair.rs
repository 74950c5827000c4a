//! Two clusters of one node, of which the second mirrors all topics of the first.

use super::*;
use highwater::{
    GroupName, NewTopic, NodeId, Position, Record, Transaction,
    client::{MirrorConfig, MirrorPlan, MirrorState, Promotion, PromotionMode},
};
use highwater_protocol::construct;

pub(super) const BILLING: GroupName = GroupName::from_static("billing");
pub(super) const AUDIT: GroupName = GroupName::from_static("audit");
pub(super) const RESULTS: TopicName = TopicName::from_static("results");
pub(super) const SIDE_TOPIC: TopicName = TopicName::from_static("orders.unmirrored");
/// The lowest throttle, at which [`Site::write_backlog`] takes minutes to copy.
const THROTTLE: u64 = 16 << 10;
pub(super) const BACKLOG_RECORDS: usize = 200;

/// One cluster with its clients.
pub(super) struct Site {
    pub(super) cluster: TestCluster,
    pub(super) client: Client,
    pub(super) admin: Admin,
}

/// Runs a test with the primary and its standby. The topics `orders` and `results` have one partition each.
pub(super) fn on_pair(test: impl AsyncFnOnce(&Site, &Site)) {
    on_cluster(1, async |first| {
        let west = Site::new(first.start_second_cluster().await).await;
        let east = Site::new(first).await;
        for topic in [ORDERS, RESULTS] {
            east.admin.create_topic(NewTopic::new(topic).partitions(1)).await.unwrap();
        }
        west.mirror(&east).await;
        test(&east, &west).await;
    });
}

impl Site {
    pub(super) async fn new(cluster: TestCluster) -> Self {
        let client = cluster.client().await;
        Self { admin: client.admin(), client, cluster }
    }

    pub(super) async fn mirror(&self, source: &Self) {
        let reverse = Some(self.cluster.url());
        let config = construct!(MirrorConfig { reverse, ..MirrorConfig::new(source.cluster.url(), ["*"]) });
        assert_eq!(self.admin.create_mirror(MIRROR, config).await.unwrap().blockers, [""; 0]);
        self.wait_until_copied().await;
    }

    /// Waits until the records, the topics and the progress of the source have been copied.
    pub(super) async fn wait_until_copied(&self) {
        sleep(Duration::from_secs(10)).await;
        wait_until_copied(&self.admin).await.unwrap();
    }

    pub(super) async fn wait_for_state(&self, state: MirrorState) -> MirrorStatus {
        wait_for_status(&self.admin, |status| status.state == state).await.unwrap()
    }

    pub(super) async fn set_throttled(&self, is_throttled: bool) {
        let throttle = if is_throttled { THROTTLE } else { 0 };
        let config = construct!(MirrorConfig { throttle, ..status(&self.admin).await.unwrap().config });
        self.admin.alter_mirror(MIRROR, config).await.unwrap();
        sleep(Duration::from_secs(1)).await;
    }

    pub(super) async fn pause(&self) {
        self.admin.pause_mirror(MIRROR).await.unwrap();
        sleep(Duration::from_secs(1)).await;
    }

    pub(super) async fn promote(&self, mode: PromotionMode) -> MirrorPlan {
        let plan = self.admin.promote_mirror(MIRROR, Promotion::new(mode)).await.unwrap();
        assert_eq!(plan.blockers, [""; 0]);
        plan
    }

    pub(super) async fn switch_over(&self) {
        self.promote(PromotionMode::Switchover).await;
        self.wait_for_state(MirrorState::Reversed).await;
    }

    pub(super) fn stop(&self) {
        self.cluster.lose_power(NodeId(1));
    }

    pub(super) async fn start(&self) {
        self.cluster.start(NodeId(1)).await;
    }

    pub(super) async fn write(&self, topic: &TopicName, values: &[&str]) {
        for value in values {
            self.client.publish(Record::new(topic.clone(), value.to_string())).await.unwrap();
        }
    }

    /// Writes 4 MB that no codec shrinks by much.
    pub(super) async fn write_backlog(&self, topic: &TopicName) {
        let mut state = 1_u64;
        let mut next = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            format!("{:08x}", state >> 32)
        };
        for _ in 0..BACKLOG_RECORDS {
            self.write(topic, &[&(0..2_500).map(|_| next()).collect::<String>()]).await;
        }
    }

    pub(super) async fn values(&self, topic: &TopicName) -> Vec<String> {
        read(&self.client, topic).await.unwrap().into_iter().map(|(.., value)| value).collect()
    }

    /// Writes a record in a transaction that stays open.
    pub(super) async fn begin(&self, topic: &TopicName) -> Transaction {
        let mut transaction = self.client.transaction();
        transaction.send(Record::new(topic.clone(), "open")).await.unwrap();
        transaction.write_records().await.unwrap();
        transaction
    }

    /// Completes a job of the queue `billing` on `orders`, and returns its value.
    pub(super) async fn next_job(&self) -> String {
        let mut jobs = self.client.worker(BILLING).topics([ORDERS]).concurrency(1).jobs().await.unwrap();
        let job = timeout(WAIT_TIMEOUT, jobs.next()).await.unwrap().unwrap().unwrap();
        let value = job.record.text().unwrap().to_owned();
        job.done().await.unwrap();
        jobs.close().await;
        value
    }

    /// Commits an offset of the consumer group `audit` in `orders`.
    pub(super) async fn commit(&self, offset: u64) {
        self.client.consumer().subscribe(AUDIT, [ORDERS]).await.unwrap().close().await.unwrap();
        self.admin.reset_group(&AUDIT, &[ORDERS], Position::Offset(offset)).await.unwrap();
    }

    pub(super) async fn committed(&self) -> Option<u64> {
        self.admin.committed(&AUDIT, &ORDERS).await.ok()?.get(&0).copied()
    }
}
