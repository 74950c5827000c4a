//! What must hold once the clients are idle and the standby has caught up.

use super::*;

/// The time in which the last orders fall due, and are retried and billed.
const SETTLE_TIME: Duration = Duration::from_secs(20);

impl Operator {
    pub(super) async fn check(&self) -> Result<()> {
        ensure_empty("a demoted cluster has acknowledged", self.history.borrow().late.iter())?;

        let clients = || self.primary.clients.iter().chain(&self.standby.clients);
        clients().for_each(|clients| clients.set_ordering(false));
        let mut rounds = 0;
        while let Err(error) = self.check_work().await {
            // The leases and memberships of a cluster that was down must expire first.
            rounds += 1;
            ensure!(rounds < 4, error);
        }

        let (primary, standby) = (&self.primary.site, &self.standby.site);
        let problems = wait_until_copied(&standby.admin).await?.all_problems();
        ensure!(problems.is_empty(), "the standby has problems: {problems:?}");
        for topic in TOPICS {
            let is_equal = read(&primary.client, &topic).await? == read(&standby.client, &topic).await?;
            ensure!(is_equal, "the clusters have different records in {topic}");
        }

        let stored = &all_values(primary).await? | &all_values(standby).await?;
        let history = self.history.borrow();
        ensure_empty(
            "no topic has",
            history.acknowledged.difference(&stored).filter(|it| !history.destroyed.contains(*it)),
        )?;
        ensure_empty("a demoted cluster has acknowledged", self.history.borrow().late.iter())?;
        clients().for_each(|clients| clients.set_ordering(true));
        Ok(())
    }

    /// Checks that the primary has the results of all work on its records.
    async fn check_work(&self) -> Result<()> {
        sleep(SETTLE_TIME).await;
        let primary = &self.primary.site;
        let orders = values_of(primary, vec![ORDERS]).await?;
        let dead = values_of(primary, vec![DEAD]).await?;
        let results = values_of(primary, vec![RESULTS, AUDITS]).await?;

        let history = self.history.borrow();
        let has =
            |values: &BTreeSet<String>, value: &String| values.contains(value) || history.set_aside.contains(value);
        let is_billed = |order: &String| has(&results, &format!("{RESULTS} of {order}")) || has(&dead, order);
        let is_audited = |order: &String| has(&results, &format!("{AUDITS} of {order}"));
        ensure_empty("the schedule has skipped", history.scheduled.iter().filter(|order| !has(&orders, order)))?;
        ensure_empty("the queue has skipped", orders.iter().filter(|order| !is_billed(order)))?;
        ensure_empty("the consumer group has skipped", orders.iter().filter(|order| !is_audited(order)))
    }
}

pub(super) fn ensure_empty<'a>(problem: &str, values: impl Iterator<Item = &'a String>) -> Result<()> {
    let values: Vec<_> = values.collect();
    ensure!(values.is_empty(), "{problem} {} records, such as {:?}", values.len(), values[0]);
    Ok(())
}

pub(super) async fn side_topics(site: &Site) -> Result<Vec<TopicName>> {
    let names = site.admin.topics().await?.into_iter().map(|topic| topic.name);
    Ok(names.filter(|name| name.as_str().contains(".unmirrored")).collect())
}

/// Returns the values that the clients have written to these topics.
pub(super) async fn values_of(site: &Site, topics: Vec<TopicName>) -> Result<BTreeSet<String>> {
    let mut values = BTreeSet::new();
    for topic in topics {
        values.extend(read(&site.client, &topic).await?.into_iter().map(|(.., value)| value));
    }
    values.retain(|value| value.contains(' '));
    Ok(values)
}

pub(super) async fn all_values(site: &Site) -> Result<BTreeSet<String>> {
    values_of(site, site.admin.topics().await?.into_iter().map(|topic| topic.name).collect()).await
}
