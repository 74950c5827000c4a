//! Creates the topics that a mirror selects, and makes their settings and partitions follow the source. It deletes none.

use super::Mirror;
use crate::{
    error::{Error, Result, list, printable},
    source::Topic,
    status::Outcome,
};
use highwater_broker::controller::{
    machine::{Command, CreateTopic, FollowTopic, LinkState, Metadata, MirrorEdit},
    planner::{Facts, nodes_to_avoid},
};
use highwater_protocol::{
    copy::adapt_settings,
    types::{
        NodeId, TopicId, TopicName, encode,
        roles::{ROLE_SETTING, TopicRole},
        settings::{RESTORE_SETTING, TopicSettings as _, copy_source, parse_queue_setting},
    },
};
use std::collections::{BTreeMap, BTreeSet};

/// A topic of the source, and what has to be done here for it.
pub(crate) struct Surveyed {
    pub(crate) topic: Topic,
    /// The change, if there is one, or why the topic cannot be mirrored.
    pub(crate) edit: Result<Option<MirrorEdit>>,
}

/// Makes all changes that the source's topics call for.
pub(crate) async fn copy(mirror: &Mirror<'_>) -> Result<Outcome> {
    let mut outcome = Outcome::default();
    let mut transient_error = None;
    let surveyed = survey(mirror).await?;
    outcome.problems.extend(find_leftovers(mirror, &surveyed));
    for Surveyed { topic, edit } in surveyed {
        let result = match edit {
            Ok(Some(edit)) => mirror.node.edit(mirror.name, edit).await,
            other => other.map(drop),
        };
        match result {
            Err(error) if error.is_transient() => transient_error = Some(error),
            Err(error) => outcome.problems.push(format!("topic {}: {error}", topic.name)),
            Ok(()) => outcome.notes.extend(topic.notes.iter().map(|note| format!("topic {}: {note}", topic.name))),
        }
    }
    transient_error.map_or(Ok(outcome), Err)
}

/// Reports the topics of a former primary that the new one lacks. Below feature level 5, they are still writable.
fn find_leftovers(mirror: &Mirror<'_>, surveyed: &[Surveyed]) -> Option<String> {
    let (metadata, config) = (mirror.node.metadata(), &mirror.link.config);
    let former: Vec<_> = metadata.mirrors.attached_to(mirror.name).filter(|(_, linked)| linked.was_primary).collect();
    let schedules = former.iter().filter_map(|(id, _)| metadata.name_of(*id)?.scheduled_records_topic().ok());
    let schedules: BTreeSet<_> = schedules.filter(|name| !config.excludes(name.as_str())).collect();
    let at_source: BTreeSet<_> = surveyed.iter().map(|it| it.topic.name.as_str()).collect();

    let is_left = |(name, id): &(&TopicName, TopicId)| match metadata.mirrors.topics.get(id) {
        Some(linked) => {
            linked.link == mirror.name && linked.detached.is_none() && linked.source_id == TopicId::default()
        }
        None => (config.selects(name.as_str()) || schedules.contains(*name)) && !name.is_reserved(),
    };
    let own = metadata.topics.iter().map(|(name, topic)| (name, topic.id));
    let names = list(own.filter(is_left).map(|(name, _)| name).filter(|name| !at_source.contains(name.as_str())));
    let is_due = !former.is_empty() && !names.is_empty() && mirror.link.state == LinkState::Mirroring;
    is_due.then(|| {
        format!(
            "the primary lacks these topics; recover their records and delete them, or keep them for this cluster with \
             `highwater mirror {}`: {names}",
            if mirror.link.was_primary { "promote --topics --force" } else { "alter --exclude" }
        )
    })
}

/// Reports the topics and partitions that the source has got since a promotion. The followers watch the others.
pub(super) async fn watch(mirror: &Mirror<'_>) -> Outcome {
    // The source is expected to go away.
    let listed = mirror.source.topics(None).await.unwrap_or_default();
    let metadata = mirror.node.metadata();
    let partitions_here = |name: &str| Some(metadata.topics.get(&name.parse::<TopicName>().ok()?)?.partitions.len());
    let new =
        select(mirror, &metadata, listed).into_iter().filter(|it| partitions_here(&it.name) < Some(it.leaders.len()));
    let names = list(new.map(|topic| topic.name));
    let problem =
        (!names.is_empty()).then(|| format!("the source has topics or partitions that this cluster lacks: {names}"));
    Outcome { problems: problem.into_iter().collect(), notes: Vec::new() }
}

/// Compares the topics that the mirror has or selects with those here.
pub(crate) async fn survey(mirror: &Mirror<'_>) -> Result<Vec<Surveyed>> {
    let listed = mirror.source.topics(None).await?;
    let mut topics = select(mirror, &mirror.node.metadata(), listed);
    let inherited = mirror.source.read_settings(&mut topics).await?;
    let service = &mirror.node.service;
    let (defaults, level) = (service.broker.default_settings(), service.controller.feature_level());
    let metadata = mirror.node.metadata();
    for Topic { name, settings, .. } in &mut topics {
        // In Kafka, no name implies a role.
        if mirror.source.as_highwater().is_none() && TopicRole::of(name, &settings[..]) != TopicRole::Plain {
            settings.push((ROLE_SETTING.into(), TopicRole::Plain.name().into()));
        }
        if mirror.source.as_highwater().is_some() && inherited.is_empty() {
            adapt_settings(settings, &longer_retention(&metadata, name, &defaults), &defaults, level);
        } else {
            adapt_settings(settings, &inherited, &defaults, level);
        }
    }

    Ok(topics.into_iter().map(|topic| Surveyed { edit: plan(mirror, &metadata, &topic), topic }).collect())
}

/// Returns the copied settings with which a topic keeps more than with the `defaults`. They may be the defaults of a
/// source that has been rolled back to a release that reports none.
fn longer_retention(metadata: &Metadata, topic: &str, defaults: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let limit = |text: &str| text.parse().unwrap_or(u64::MAX);
    let longer = |(name, default): (&String, &String)| {
        let topic = metadata.topics.get(topic)?;
        let value = topic.settings.get(name).filter(|value| limit(value) > limit(default))?;
        metadata.mirrors.topics.get(&topic.id)?.settings.contains(name).then(|| (name.clone(), value.to_owned()))
    };
    defaults.iter().filter_map(longer).collect()
}

/// Returns the topics that match the patterns or are mirrored already, with their schedules and dead-letter topics.
pub(crate) fn select(mirror: &Mirror<'_>, metadata: &Metadata, listed: Vec<Topic>) -> Vec<Topic> {
    let config = &mirror.link.config;
    let own: BTreeMap<_, _> = metadata
        .mirrors
        .topics_of(mirror.name)
        .filter_map(|(id, it)| Some((metadata.name_of(id)?.as_str(), it)))
        .collect();

    let is_copied = |topic: &Topic| match own.get(topic.name.as_str()) {
        Some(linked) => linked.detached.is_none(),
        None => !config.excludes(&topic.name) && !topic.name.parse::<TopicName>().is_ok_and(|name| name.is_reserved()),
    };
    let mut others: BTreeMap<_, _> =
        listed.into_iter().filter(is_copied).map(|topic| (topic.name.clone(), topic)).collect();
    let mut copies = BTreeMap::<_, Vec<_>>::new();
    for topic in others.values() {
        for original in topic.settings.iter().filter_map(|(name, _)| copy_source(name)) {
            copies.entry(original.to_owned()).or_default().push(topic.name.clone());
        }
    }

    let is_selected = |name: &&String| config.selects(name) || own.contains_key(name.as_str());
    let mut names: Vec<_> = others.keys().filter(is_selected).cloned().collect();
    let mut selected = Vec::new();
    while let Some(name) = names.pop() {
        let Some(topic) = others.remove(&name) else { continue };
        if let (Some(_), Ok(name)) = (mirror.source.as_highwater(), name.parse::<TopicName>()) {
            let queues = topic.settings.iter().filter_map(|(name, value)| parse_queue_setting(name, value));
            let dead_letters = queues.filter_map(|(_, queue)| queue.spec.dead_letter);
            let schedules = [name.scheduled_records_topic(), name.half_messages_topic()].into_iter().flatten();
            let schedules =
                schedules.filter(|name| others.get(name.as_str()).is_some_and(|it| it.settings.has_schedule()));
            names.extend(dead_letters.chain(schedules).map(|name| name.to_string()));
            names.extend(copies.remove(name.as_str()).into_iter().flatten());
        }
        selected.push(topic);
    }
    selected.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    selected
}

fn plan(mirror: &Mirror<'_>, metadata: &Metadata, topic: &Topic) -> Result<Option<MirrorEdit>> {
    topic.error.clone().map_or(Ok(()), Err)?;
    let name: TopicName = topic.name.parse().map_err(|error| Error::Invalid(printable(error)))?;
    if topic.settings.iter().any(|(name, _)| name == RESTORE_SETTING) {
        return Err(Error::Invalid("the source is restoring it from a backup".into()));
    }
    let (settings, creator) = (topic.settings.clone(), topic.creator.clone());
    let checksum = crc32c::crc32c(&encode(&settings));
    let partitions = u32::try_from(topic.leaders.len()).unwrap_or(u32::MAX);

    let Some(existing) = metadata.topics.get(&name) else {
        let nodes = u32::try_from(metadata.nodes.len()).unwrap_or(u32::MAX);
        let replication_factor = topic.replication_factor.max(mirror.node.service.replication_factor).min(nodes);
        let (id, avoid) = (TopicId(mirror.node.service.env.random_bytes()), avoided_nodes(mirror, replication_factor));
        let create = CreateTopic { name: name.clone(), id, partitions, replication_factor, settings, avoid, creator };
        return Ok(Some(MirrorEdit::AddTopic(create, topic.id, checksum)));
    };
    let Some(linked) = metadata.mirrors.topics.get(&existing.id).filter(|linked| linked.link == mirror.name) else {
        return Err(Error::Invalid(
            "this cluster has a topic of that name already; delete it, or leave it out with --exclude".into(),
        ));
    };

    // The followers report a topic that has been created again.
    let has_grown = topic.leaders.len() > existing.partitions.len();
    if linked.source_id != topic.id || (linked.settings_checksum == checksum && !has_grown) {
        return Ok(None);
    }
    let (partitions, avoid) =
        (if has_grown { partitions } else { 0 }, avoided_nodes(mirror, existing.replication_factor));
    Ok(Some(MirrorEdit::FollowTopic(FollowTopic { id: existing.id, settings, checksum, partitions, avoid })))
}

pub(super) fn avoided_nodes(mirror: &Mirror<'_>, replication_factor: u32) -> BTreeSet<NodeId> {
    let service = &mirror.node.service;
    let facts = Facts::from_reports(&service.controller, &service.peer_client.live_peers());
    nodes_to_avoid(&service.controller.metadata(), &facts, replication_factor)
}

/// Checks whether the controller would accept the creation of a topic.
pub(crate) fn check(mirror: &Mirror<'_>, edit: Option<MirrorEdit>) -> Result<()> {
    if let Some(MirrorEdit::AddTopic(create, ..)) = edit {
        // The creator's quotas do not stop a mirror.
        let create = CreateTopic { creator: None, ..create };
        mirror.node.service.controller.dry_run(&create.name.clone(), &Command::CreateTopic(create))?;
    }
    Ok(())
}
