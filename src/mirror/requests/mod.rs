//! Serves the requests that change and describe mirrors. The broker has authorized them.

mod check;
mod offsets;
mod plans;
mod promotion;
mod transactions;

use crate::{
    COMMAND_TIMEOUT, Node,
    coordinator::{Mirror, side_topics},
    error::{Error, Result},
    source::Source,
    status,
    tasks::run_during,
};
use futures_util::{FutureExt as _, stream::FuturesUnordered};
use highwater_broker::{
    controller::machine::{Link, LinkState, MirrorEdit},
    operations::ServiceRequest,
};
use highwater_protocol::{
    api::{AlterMirror, Message, MirrorChange, MirrorPlan, MirrorState},
    limits::MIRRORS_SINCE,
    types::TopicName,
};

pub(crate) async fn serve(node: &Node) {
    let mut mailbox = node.service.broker.serve_mirror_requests();
    let mut responses = FuturesUnordered::new();
    while let Some(request) = run_during(&mut responses, mailbox.recv(), drop).await {
        responses.push(respond(node, request).boxed_local());
    }
}

async fn respond(node: &Node, (request, response): ServiceRequest) {
    let result = match request {
        Message::AlterMirror(AlterMirror { name, change }) => alter(node, &name, change).await.map(Message::from),
        _ => Ok(status::describe(node).await.into()),
    };
    let _ = response.send(result.map_err(Into::into));
}

async fn alter(node: &Node, name: &str, change: MirrorChange) -> Result<MirrorPlan> {
    let controller = &node.service.controller;
    check::name(name)?;
    controller.sync(COMMAND_TIMEOUT).await?;
    let link = node.metadata().mirrors.links.get(name).cloned();
    if !matches!(change, MirrorChange::Check(_)) {
        controller.ensure_feature_level(MIRRORS_SINCE, COMMAND_TIMEOUT).await?;
    }

    let edit = match (change, link) {
        (MirrorChange::Check(config), _) => return check::source(node, name, config).await,
        (MirrorChange::Create(config), Some(link)) if link.config != config => {
            return Err(Error::Invalid(format!(
                "mirror {name} already exists; change it with `highwater mirror alter`"
            )));
        }
        (MirrorChange::Create(config), _) => {
            let plan = check::source(node, name, config.clone()).await?;
            if plan.blockers.is_empty() {
                node.edit(name, MirrorEdit::Create(config)).await?;
            }
            return Ok(plan);
        }
        (MirrorChange::Drain(hand_over), _) => {
            check::config(node, &hand_over.config).map(|()| MirrorEdit::Drain(hand_over))?
        }
        (MirrorChange::Demote(hand_over), _) => {
            check::config(node, &hand_over.config).map(|()| MirrorEdit::Demote(hand_over))?
        }
        (MirrorChange::Reopen(attempt), _) => MirrorEdit::Reopen(attempt),
        (_, None) => {
            return Err(Error::Invalid(format!(
                "mirror {name} does not exist; `highwater mirror status` lists the mirrors"
            )));
        }
        (MirrorChange::Configure(config), Some(link)) => {
            require(name, &link, "alter", !matches!(link.state, LinkState::SwitchingOver | LinkState::Draining(_)))?;
            check::config(node, &config)?;
            if config.source != link.config.source {
                check::same_source(node, name, &link, &config.source).await?;
            }
            MirrorEdit::Configure(config)
        }
        (MirrorChange::Pause, Some(link)) => {
            require(name, &link, "pause", matches!(link.state, LinkState::Mirroring | LinkState::Paused))?;
            MirrorEdit::SetState(LinkState::Paused, link.since)
        }
        (MirrorChange::Resume, Some(link)) => {
            require(name, &link, "resume", MirrorState::from(link.state).is_mirror())?;
            if link.state == LinkState::Mirroring {
                MirrorEdit::Acknowledge(node.service.env.now_ms())
            } else {
                MirrorEdit::SetState(LinkState::Mirroring, link.since)
            }
        }
        (MirrorChange::Delete(is_forced), Some(link)) => {
            let has_copies = node.metadata().mirrors.attached_to(name).next().is_some();
            if has_copies && !is_forced && !matches!(link.state, LinkState::Promoted { .. }) {
                return Err(Error::Invalid(format!(
                    "mirror {name} has topics that are not promoted; promote it first, or add --force to make them \
                     writable as they are"
                )));
            }
            if node.metadata().mirrors.topics_of(name).any(|(_, linked)| linked.history.is_some()) {
                return Err(Error::Invalid(format!(
                    "a topic of mirror {name} is still copying its history from its side topic; wait for that, or \
                     delete the topic"
                )));
            }
            MirrorEdit::Delete
        }
        (MirrorChange::Promote(promotion), Some(link)) => {
            return promotion::promote(node, name, &link, promotion).await;
        }
        (MirrorChange::Resync(topics), Some(link)) => {
            require(name, &link, "resync", link.state == LinkState::Mirroring)?;
            return resync(node, name, &link, &topics).await;
        }
    };
    node.edit(name, edit).await?;
    Ok(MirrorPlan::default())
}

fn require(name: &str, link: &Link, action: &str, is_allowed: bool) -> Result<()> {
    let state = MirrorState::from(link.state).name();
    if is_allowed { Ok(()) } else { Err(Error::Invalid(format!("cannot {action} mirror {name} while it is {state}"))) }
}

async fn resync(node: &Node, name: &str, link: &Link, topics: &[TopicName]) -> Result<MirrorPlan> {
    let mut plan = MirrorPlan::default();
    plan.topics = promotion::select(status::gather(node, name).await?, topics)?;
    for topic in &plan.topics {
        if !topic.state.is_mirror() || !topic.is_complete() {
            plan.blockers.push(format!("{}: it is promoted, or a partition has no leader", topic.name));
        } else if topic.problems().is_empty() {
            plan.blockers.push(format!("{}: it equals its source; to copy it again, delete it", topic.name));
        }
    }
    if topics.is_empty() {
        return Err(Error::Invalid("name the topics to copy again".into()));
    }

    if !plan.blockers.is_empty() {
        return Ok(plan);
    }

    let source = Source::connect_mirror(node, name, &link.config.source).await?;
    for topic in &plan.topics {
        let id = promotion::id_of(node, topic)?;
        // A compacted topic may have missed tombstones for the records that it shares with the source.
        let is_compacted = node.metadata().topic(id).is_some_and(|own| own.settings.compaction().is_some());
        let ends = if is_compacted { Vec::new() } else { side_topics::shared_ends(topic) };
        let side_topic = side_topics::set_aside(&Mirror { node, name, link, source: &source }, id, topic, ends).await?;
        plan.notes.push(format!("the records of {} that the source lacks are now in {side_topic}", topic.name));
    }
    Ok(plan)
}
