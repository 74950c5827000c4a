//! Consumer groups of every protocol.

use super::{DETAIL_TIMEOUT, Error, Operations, Result, check_confirmed, fetch_details, paginate, parse_position};
use crate::console::model::*;
use highwater_protocol::{
    api::{self, GroupKind},
    types::{GroupName, TopicName, kafka_group::acl_name},
};
use std::collections::{BTreeSet, HashMap};
use tokio::time::timeout;

impl Operations {
    pub(crate) async fn groups(&self, query: ListQuery) -> Result<GroupList> {
        let listing = self.admin.groups().await?;
        let is_partial = !listing.missing.is_empty() || !listing.homes_missing.is_empty();
        let (page, paging) =
            query.select(listing.groups, |group| format!("{} {}", acl_name(group.group.as_str()), group.group))?;

        let mut requests = Vec::new();
        for group in page {
            requests.push(self.summarize_group(group));
        }
        Ok(GroupList { items: fetch_details(requests).await, paging, is_partial })
    }

    async fn summarize_group(&self, group: api::GroupSummary) -> GroupSummary {
        let (topics, lag) = if group.kind == GroupKind::Lease {
            self.queue_backlog(&group.group).await.unwrap_or_default()
        } else {
            let details = timeout(DETAIL_TIMEOUT, self.admin.describe_group(&group.group)).await;
            let details = details.ok().and_then(Result::ok);
            let topics = distinct(details.iter().flat_map(|it| &it.partitions).map(|it| it.topic.as_str()));
            (topics, details.and_then(|details| details.lag()))
        };
        let kind = kind_name(group.kind).into();
        let id = acl_name(group.group.as_str()).into();
        GroupSummary { name: group.group.to_string(), id, kind, members: group.members.into(), topics, lag }
    }

    pub(crate) async fn group(&self, query: GroupQuery) -> Result<GroupView> {
        let name = parse_group(&query.group)?;
        let group = self.admin.group_description(&name).await?;
        let details = timeout(DETAIL_TIMEOUT, self.admin.group_details(&name, group.clone())).await.ok();

        let (topics, lag) = if group.kind == GroupKind::Lease {
            self.queue_backlog(&name).await.unwrap_or_default()
        } else {
            let topics = distinct(group.partitions.iter().map(|it| it.name.as_str()));
            (topics, details.as_ref().and_then(|details| details.lag()))
        };
        let kind = kind_name(group.kind).into();
        let id = acl_name(name.as_str()).into();
        let summary =
            GroupSummary { name: name.to_string(), id, kind, members: group.members.len() as u64, topics, lag };

        let lags = details.iter().flat_map(|details| &details.partitions);
        let lags: HashMap<_, _> = lags.map(|it| ((it.topic_id, it.partition), it)).collect();
        let mut partitions: Vec<_> = group.partitions.iter().filter(|it| !it.name.is_empty()).collect();
        partitions.sort_by(|a, b| (&a.name, a.partition).cmp(&(&b.name, b.partition)));
        let (page, paging) = paginate(partitions, query.page, query.per_page)?;
        let partitions = page.into_iter().map(|it| {
            let lag = lags.get(&(it.topic, it.partition));
            GroupPartition {
                topic: it.name.clone(),
                partition: it.partition,
                committed: it.committed,
                end_offset: lag.and_then(|lag| lag.high_watermark),
                lag: lag.and_then(|lag| lag.lag),
                lag_ms: it.lag_ms,
                member: it.member.as_ref().map(ToString::to_string),
            }
        });

        Ok(GroupView { summary, members: members(&group), partitions: partitions.collect(), paging })
    }

    pub(crate) async fn reset_group(&self, input: ResetGroup) -> Result<ResetView> {
        let name = parse_group(&input.group)?;
        let to = parse_position("to", &input.to, self.env.now_ms())?;
        if !input.dry_run {
            check_confirmed(input.confirm.as_deref(), &input.group)?;
        }

        let group = self.admin.group_description(&name).await?;
        let topics =
            input.topic.map_or_else(|| distinct(group.partitions.iter().map(|it| it.name.as_str())), |it| vec![it]);
        let topics = topics.iter().map(|topic| topic.parse()).collect::<Result<Vec<TopicName>, _>>()?;
        if topics.is_empty() {
            return Err(Error::invalid(format!("consumer group {name} has no topics"), "name the topic to reset"));
        }

        let mut targets = Vec::new();
        if input.dry_run {
            for topic in &topics {
                let offsets = self.admin.list_offsets(topic, to).await?;
                targets.extend(offsets.into_iter().map(|(partition, offset)| (topic.clone(), partition, offset)));
            }
        } else {
            targets = self.admin.reset_group(&name, &topics, to).await?;
        }

        let committed: HashMap<_, _> =
            group.partitions.iter().map(|it| ((it.name.as_str(), it.partition), it.committed)).collect();
        let offsets = targets.iter().map(|(topic, partition, offset)| OffsetChange {
            topic: topic.to_string(),
            partition: *partition,
            from: committed.get(&(topic.as_str(), *partition)).copied().flatten(),
            to: *offset,
        });
        Ok(ResetView { dry_run: input.dry_run, offsets: offsets.collect() })
    }

    pub(crate) async fn delete_group(&self, input: DeleteGroup) -> Result<Done> {
        let name = parse_group(&input.group)?;
        check_confirmed(Some(&input.confirm), &input.group)?;
        self.admin.delete_group(&name).await?;
        Ok(Done {})
    }
}

/// Parses a consumer group's name, or the id by which Kafka clients know it.
fn parse_group(text: &str) -> Result<GroupName> {
    #[cfg(feature = "kafka")]
    let name = crate::kafka::group_id::parse(text);
    #[cfg(not(feature = "kafka"))]
    let name = text.parse::<GroupName>();
    Ok(name?)
}

fn kind_name(kind: GroupKind) -> &'static str {
    if kind == GroupKind::Lease { "lease" } else { "offset" }
}

/// Sorts the names of topics, without repetitions and without the empty names of deleted topics.
fn distinct<'a>(names: impl Iterator<Item = &'a str>) -> Vec<String> {
    names.filter(|name| !name.is_empty()).collect::<BTreeSet<_>>().into_iter().map(str::to_owned).collect()
}

fn members(group: &api::GroupDescription) -> Vec<MemberView> {
    let mut owned: HashMap<_, u64> = HashMap::new();
    for member in group.partitions.iter().filter_map(|partition| partition.member.as_ref()) {
        *owned.entry(member).or_default() += 1;
    }
    let kafka = group.kafka_members.iter().map(|it| (&it.member, (&it.client_id, &it.host)));
    let others = group.clients.iter().map(|(member, client)| (member, (&client.id, &client.address)));
    let clients: HashMap<_, _> = kafka.chain(others).collect();

    let members = group.members.iter().map(|(member, topics)| MemberView {
        id: member.to_string(),
        client_id: clients.get(member).map(|(id, _)| (*id).clone()),
        host: clients.get(member).map(|(_, host)| (*host).clone()),
        topics: topics.iter().map(ToString::to_string).collect(),
        partitions: owned.get(member).copied().unwrap_or(0),
    });
    members.collect()
}
