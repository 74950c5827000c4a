//! Checks a mirror before it is created: its name and its config, and by trying them, the steps that it would take.

use crate::{
    Node,
    coordinator::{
        Mirror, groups, hand_over, security,
        topics::{self, Surveyed},
    },
    error::{Error, Result},
    follower,
    source::{Protocol, Source, Topic, Url},
};
use highwater_broker::controller::{
    machine::{CreateTopic, Link, MirrorEdit},
    placement::{node_loads, place},
};
use highwater_protocol::{
    api::{MirrorChange, MirrorConfig, MirrorPlan, MirrorState, MirroredTopic},
    construct,
    copy::{Copier, OLD_SOURCE_NOTE, OLD_TARGET_NOTE},
    limits::{self, STATE_COPIES_SINCE},
    types::{NAME_BYTES_MAX, TopicName},
};
use std::collections::BTreeSet;

const NAME_CHARS_MAX: usize = 64;
const PATTERNS_MAX: usize = 10_000;
/// The lowest throttle, in bytes per second. Below it, one fetch would take so long that the mirror seems stalled.
const THROTTLE_MIN: u64 = 16 << 10;
/// The topic in which a schema registry keeps its schemas by default.
const SCHEMAS_TOPIC: &str = "_schemas";
/// The start of the name under which a source checks a reverse link. The id of the cluster that asks for it follows.
const REVERSE_CHECK_PREFIX: &str = "reverse-link-to-cluster-";

fn is_name_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '.' | '_' | '-')
}

pub(super) fn name(name: &str) -> Result<()> {
    if name.len() <= NAME_CHARS_MAX
        && name.starts_with(|it: char| it.is_ascii_alphanumeric())
        && name.chars().all(is_name_character)
    {
        return Ok(());
    }
    Err(Error::Invalid(format!(
        "a mirror's name has up to {NAME_CHARS_MAX} letters, digits, `.`, `_` and `-`, and starts with a letter or digit"
    )))
}

pub(super) fn config(node: &Node, config: &MirrorConfig) -> Result<()> {
    let protocol = |url: &str| Url::parse(url, &node.service.secrets_dir).map(|url| url.protocol);
    let protocols = (protocol(&config.source)?, config.reverse.as_deref().map(protocol).transpose()?);
    let is_valid = |it: &&String| {
        (1..=NAME_BYTES_MAX).contains(&it.len()) && it.chars().all(|it| it == '*' || is_name_character(it))
    };

    let problem = if let Some(pattern) = config.topics.iter().chain(&config.exclude).find(|pattern| !is_valid(pattern))
    {
        format!(
            "invalid pattern {:?}: write a topic's name, in which `*` stands for any text",
            crate::error::printable(pattern)
        )
    } else if config.topics.is_empty() || config.topics.len() + config.exclude.len() > PATTERNS_MAX {
        format!("a mirror needs 1 to {PATTERNS_MAX} names or patterns of topics")
    } else if !matches!(protocols, (_, None) | (Protocol::Highwater, Some(Protocol::Highwater))) {
        "only a mirror between two Highwater clusters can be reversed".into()
    } else if (1..THROTTLE_MIN).contains(&config.throttle) {
        format!("the throttle must be at least {} KiB per second", THROTTLE_MIN >> 10)
    } else {
        return Ok(());
    };
    Err(Error::Invalid(problem))
}

/// Lists what a mirror with this config would copy, and what it would not.
pub(super) async fn source(node: &Node, name: &str, config: MirrorConfig) -> Result<MirrorPlan> {
    self::config(node, &config)?;
    let source = Source::connect(node, &config.source).await?;
    let link = Link { config, ..Link::default() };
    let mirror = Mirror { node, name, link: &link, source: &source };

    let mut plan = MirrorPlan::default();
    if let Some((id, source)) = name.strip_prefix(REVERSE_CHECK_PREFIX).zip(source.as_highwater())
        && source.describe(name, None).await?.cluster_id.to_string() != id
    {
        return Err(Error::Invalid("it leads to a third cluster".into()));
    }

    let surveyed = topics::survey(&mirror).await?;
    let copied = check_topics(&mirror, &surveyed, &mut plan);
    check_patterns(&mirror, &mut plan).await?;
    follower::probe(node, &source, &copied, |_, _| 0, &mut plan).await;
    check_groups(&mirror, &copied, &mut plan).await?;
    let advice =
        |error| Error::Invalid(format!("cannot read the users and ACLs: {error}; --no-security leaves them out"));
    plan.notes.extend(security::check(&mirror, &mut plan.blockers).await.map_err(advice)?);
    plan.blockers.extend(reverse_link(&mirror, Vec::new()).await);

    plan.notes.extend(source.limitations());
    plan.notes.extend(omissions(node, &link.config));
    plan.notes.extend(old_source_note(&source).await?);
    Ok(plan)
}

/// Lists the topics, and applies this cluster's limits to each and to all together. Returns those that can be created.
fn check_topics<'a>(mirror: &Mirror<'_>, surveyed: &'a [Surveyed], plan: &mut MirrorPlan) -> Vec<&'a Topic> {
    let metadata = mirror.node.metadata();
    let (mut copied, mut created) = (Vec::new(), Vec::new());
    for Surveyed { topic, edit } in surveyed {
        let name = topic.name.clone();
        plan.notes.extend(topic.notes.iter().map(|note| format!("topic {name}: {note}")));
        // After the exchange of roles, this cluster's own topics are the copies.
        let is_own = mirror.name.starts_with(REVERSE_CHECK_PREFIX) && metadata.topics.contains_key(name.as_str());
        let edit = if is_own { &topic.error.clone().map_or(Ok(None), Err) } else { edit };
        match edit.clone().and_then(|edit| topics::check(mirror, edit)) {
            Ok(()) => {
                copied.push(topic);
                if let Ok(Some(MirrorEdit::AddTopic(create, ..))) = edit {
                    created.push(create.clone());
                }
            }
            Err(error) => plan.blockers.push(format!("topic {name}: {error}")),
        }
        let partition_count = u32::try_from(topic.leaders.len()).unwrap_or(u32::MAX);
        plan.topics.push(construct!(MirroredTopic { name, state: MirrorState::Mirroring, partition_count }));
    }
    plan.blockers.extend(check_capacity(mirror.node, &created));
    copied
}

/// Places the replicas of all topics as the controller would. Returns a blocker if a node has no room for its share.
fn check_capacity(node: &Node, topics: &[CreateTopic]) -> Option<String> {
    let controller = &node.service.controller;
    let replicas_max = match controller.feature_level() >= limits::MANY_REPLICAS_SINCE {
        true => limits::REPLICAS_PER_NODE_MAX,
        false => limits::LOADED_REPLICAS_MAX,
    };
    let before = node_loads(&node.metadata());
    let mut loads = before.clone();
    for topic in topics {
        loads.iter_mut().for_each(|(id, load)| load.avoid = before[id].avoid || topic.avoid.contains(id));
        for nodes in place(&loads, topic.partitions, topic.replication_factor).into_iter().flatten() {
            for (position, id) in nodes.into_iter().enumerate() {
                let load = loads.entry(id).or_default();
                load.replicas = load.replicas.saturating_add(1);
                load.leaders = load.leaders.saturating_add((position == 0).into());
            }
        }
    }

    loads.iter().filter(|(id, load)| load.replicas > before[id].replicas).find_map(|(id, load)| {
        let capacity = controller.replica_health().replica_capacity_of(*id).unwrap_or(u32::MAX).min(replicas_max);
        (load.replicas > capacity).then(|| {
            format!(
                "with all of these topics, node {id} would have {} replicas, and it has room for {capacity}; mirror \
                 fewer topics, or add nodes or memory",
                load.replicas
            )
        })
    })
}

/// Notes the patterns that select nothing, and schemas that none selects.
async fn check_patterns(mirror: &Mirror<'_>, plan: &mut MirrorPlan) -> Result<()> {
    let config = &mirror.link.config;
    for pattern in &config.topics {
        let alone = MirrorConfig::new("", [pattern]);
        if !plan.topics.iter().any(|topic| alone.selects(&topic.name)) {
            plan.notes.push(format!(
                "{pattern} matches no topic that the mirror's user may describe; later ones will be copied"
            ));
        }
    }

    if config.selects(SCHEMAS_TOPIC) {
        return Ok(());
    }
    // Kafka rejects the name of a topic that the user may not describe, whether or not that exists.
    let names = mirror.source.as_highwater().is_none().then(|| vec![TopicName::from_static(SCHEMAS_TOPIC)]);
    if let Some(schemas) = mirror.source.topics(names).await?.iter().find(|topic| topic.name == SCHEMAS_TOPIC) {
        plan.notes.push(format!(
            "the source {} a schema registry's topic {SCHEMAS_TOPIC}, which the mirror does not select; records that refer \
             to its schemas cannot be decoded without it",
            if schemas.error.is_some() { "may have" } else { "has" }
        ));
    }
    Ok(())
}

/// Reads the groups of the topics. A failure that lasts would also stop the promotion.
async fn check_groups(mirror: &Mirror<'_>, topics: &[&Topic], plan: &mut MirrorPlan) -> Result<()> {
    let mut selection = groups::selection(mirror, &[]);
    selection.topics.extend(topics.iter().filter_map(|topic| Some((topic.id, topic.name.parse().ok()?))));
    let groups = mirror.source.groups(&selection, false).await?;

    plan.notes.extend(groups::notes(&groups));
    match groups.error {
        Some(error) if error.is_transient() => {
            plan.notes.push(format!("some group offsets cannot be read now: {error}"))
        }
        Some(error) => plan.blockers.push(format!("the group offsets cannot be read: {error}")),
        None => {}
    }
    Ok(())
}

/// Has the source try to mirror the topics with these `patterns` through the URL of `--reverse`, if there is one. Without
/// any, it only connects. Returns a blocker if that fails.
pub(super) async fn reverse_link(mirror: &Mirror<'_>, patterns: Vec<String>) -> Option<String> {
    let source = mirror.source.as_highwater()?;
    let name = format!("{REVERSE_CHECK_PREFIX}{}", mirror.node.service.broker.cluster_id());
    let mut config = hand_over::reversed(&mirror.link.config).ok()?;
    config.topics = if patterns.is_empty() { vec![name.clone()] } else { patterns };
    // With a reverse link of its own, the source would ask this cluster in turn.
    config.reverse = None;

    let problem = match source.alter(&name, MirrorChange::Check(config)).await {
        Ok(plan) => crate::error::printable(plan.blockers.first()?),
        Err(error) => error.to_string(),
    };
    Some(format!("the source cannot mirror this cluster with the URL of --reverse: {problem}"))
}

/// Describes what no mirror with this config copies here.
pub(super) fn omissions(node: &Node, config: &MirrorConfig) -> Vec<String> {
    let note = match Url::parse(&config.source, &node.service.secrets_dir).map(|url| url.protocol) {
        Ok(Protocol::Kafka) => {
            "transactional ids, quotas, and the configs of groups and brokers are not copied; producers start new sessions here".into()
        }
        _ => Copier::Mirror.omissions_note(),
    };
    let is_old = node.service.controller.feature_level() < STATE_COPIES_SINCE;
    [note].into_iter().chain(is_old.then(|| OLD_TARGET_NOTE.into())).collect()
}

pub(super) async fn old_source_note(source: &Source) -> Result<Option<String>> {
    let is_old = source.as_highwater().is_some() && source.read_settings(&mut []).await?.is_empty();
    Ok(is_old.then(|| OLD_SOURCE_NOTE.into()))
}

/// Checks that a new URL leads to the cluster whose topics a mirror has copied.
pub(super) async fn same_source(node: &Node, name: &str, link: &Link, url: &str) -> Result<()> {
    let source = Source::connect(node, url).await?;
    let listed = source.topics(None).await?;
    let metadata = node.metadata();
    let ids: BTreeSet<_> = metadata.mirrors.attached_to(name).map(|(_, linked)| linked.source_id).collect();
    let is_other_cluster = source.as_highwater().is_some_and(|source| ![0, source.cluster_id].contains(&link.peer_id));

    let problem = if ids.is_empty() {
        return Ok(());
    } else if !listed.iter().any(|topic| ids.contains(&topic.id)) {
        format!("that cluster has none of the topics of mirror {name}")
    } else if is_other_cluster && MirrorState::from(link.state).is_mirror() {
        format!(
            "that cluster was restored from the source of mirror {name}, so it may give its offsets to other records"
        )
    } else {
        return Ok(());
    };
    Err(Error::Invalid(format!("{problem}; create another mirror for it")))
}
