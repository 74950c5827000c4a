//! Checks a mirror before it is created: its name, its config, and what it would copy.

use crate::{
    Node,
    coordinator::{
        Mirror, groups,
        topics::{self, Surveyed},
    },
    error::{Error, Result},
    source::{Protocol, Source, Url},
};
use highwater_broker::controller::machine::Link;
use highwater_protocol::{
    api::{MirrorConfig, MirrorPlan, MirrorState, MirroredTopic},
    construct,
    copy::{Copier, OLD_SOURCE_NOTE, OLD_TARGET_NOTE},
    limits::STATE_COPIES_SINCE,
    types::NAME_BYTES_MAX,
};
use std::collections::BTreeSet;

const NAME_CHARS_MAX: usize = 64;
const PATTERNS_MAX: usize = 10_000;
/// The lowest throttle, in bytes per second. Below it, one fetch would take so long that the mirror seems stalled.
const THROTTLE_MIN: u64 = 16 << 10;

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
    for Surveyed { topic, edit } in topics::survey(&mirror).await? {
        let name = topic.name;
        plan.notes.extend(topic.notes.iter().map(|note| format!("topic {name}: {note}")));
        plan.blockers.extend(
            edit.and_then(|edit| topics::check(&mirror, edit)).err().map(|error| format!("topic {name}: {error}")),
        );
        let partition_count = u32::try_from(topic.leaders.len()).unwrap_or(u32::MAX);
        plan.topics.push(construct!(MirroredTopic { name, state: MirrorState::Mirroring, partition_count }));
    }
    for pattern in &link.config.topics {
        let alone = MirrorConfig::new("", [pattern]);
        if !plan.topics.iter().any(|topic| alone.selects(&topic.name)) {
            plan.notes.push(format!(
                "{pattern} matches no topic that the mirror's user may describe; later ones will be copied"
            ));
        }
    }

    let groups = source.groups(&groups::selection(&mirror), false).await?;
    plan.notes.extend(groups::notes(&groups));
    plan.notes.extend(groups.error.map(|error| format!("some group offsets cannot be read now: {error}")));
    if !link.config.skips_security {
        let advice =
            |error| Error::Invalid(format!("cannot read the users and ACLs: {error}; --no-security leaves them out"));
        plan.notes.extend(source.security(name, None).await.map_err(advice)?.notes);
    }
    plan.notes.extend(omissions(node, &link.config));
    plan.notes.extend(old_source_note(&source).await?);
    Ok(plan)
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
pub(super) async fn same_source(node: &Node, name: &str, url: &str) -> Result<()> {
    let listed = Source::connect(node, url).await?.topics(None).await?;
    let metadata = node.metadata();
    let ids: BTreeSet<_> = metadata.mirrors.attached_to(name).map(|(_, linked)| linked.source_id).collect();
    if ids.is_empty() || listed.iter().any(|topic| ids.contains(&topic.id)) {
        return Ok(());
    }
    Err(Error::Invalid(format!("that cluster has none of the topics of mirror {name}; create another mirror for it")))
}
