//! Mirrors of a Kafka broker.

use super::{Life, topic};
use crate::scripted_kafka::{Kafka, URL};
use anyhow::{Result, ensure};
use highwater::{
    Admin,
    client::{MirrorConfig, Promotion, PromotionMode},
    types::TransactionOutcome,
};
use std::time::Duration;
use tokio::time::sleep;

const LASTING: &str = "mirrored";
const PASSING: &str = "moved";

/// One mirror that lasts through new producers, leaders and log starts, and others that are promoted and deleted.
pub(super) async fn from_kafka(mut life: Life) -> Result<()> {
    let kafka = Kafka::start(LASTING, 1);
    let admin = life.cluster.connect().await?.admin();
    create(&admin, "standby", LASTING).await?;

    while let Some(generation) = life.next().await {
        let (start, producer) = (kafka.log(0).end, generation.0.into());
        kafka.log(0).elect(start);
        kafka.log(0).append_in_transaction(producer, 10);
        kafka.log(0).end_transaction(producer, TransactionOutcome::Commit);
        kafka.log(0).append_compacted(5, 5);
        kafka.log(0).trim(start);
        kafka.state().offsets.insert("mirrored-readers", start);

        let name = generation.text("move");
        kafka.create(PASSING, 1);
        create(&admin, &name, PASSING).await?;
        admin.promote_mirror(&name, Promotion::new(PromotionMode::Forced)).await?;
        admin.delete_mirror(&name, false).await?;
        admin.delete_topic(&topic(PASSING)).await?;

        let standby = admin.mirrors().await?.remove(0);
        ensure!(standby.topics[0].lag() == Some(0) && standby.all_problems().is_empty(), "{standby:?}");
    }
    Ok(())
}

async fn create(admin: &Admin, name: &str, topic: &str) -> Result<()> {
    let plan = admin.create_mirror(name, MirrorConfig::new(URL, [topic])).await?;
    ensure!(plan.blockers.is_empty(), "{:?}", plan.blockers);
    sleep(Duration::from_secs(3)).await;
    Ok(())
}
