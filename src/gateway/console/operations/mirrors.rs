//! Mirrors of Kafka clusters and of other Highwater clusters.

use super::{Error, Operations, Result, check_confirmed};
use crate::console::{model::*, schema::shorten};
use axum::http::StatusCode;
use highwater_protocol::{
    api::{self, MirrorConfig, Promotion, PromotionMode},
    construct,
    types::TopicName,
};

const PROBLEMS_MAX: usize = 20;

impl Operations {
    pub(crate) async fn mirrors(&self, query: ListQuery) -> Result<MirrorList> {
        let mirrors = self.admin.mirrors().await?;
        let topics = mirrors.iter().flat_map(|mirror| mirror.topics.iter().map(|topic| to_topic(&mirror.name, topic)));
        let (items, paging) = query.select(topics, |topic| topic.topic.clone())?;

        let summarize = |mirror: api::MirrorStatus| MirrorSummary {
            problems: mirror.all_problems().into_iter().take(PROBLEMS_MAX).collect(),
            name: mirror.name,
            state: mirror.state.name().into(),
            from: mirror.config.source,
            topics: mirror.config.topics,
            throttle: Some(mirror.config.throttle).filter(|rate| *rate > 0),
            notes: mirror.notes,
        };
        Ok(MirrorList { mirrors: mirrors.into_iter().map(summarize).collect(), items, paging })
    }

    pub(crate) async fn create_mirror(&self, input: CreateMirror) -> Result<MirrorPlan> {
        let config = construct!(MirrorConfig {
            exclude: input.exclude.unwrap_or_default(),
            throttle: input.throttle.unwrap_or(0),
            reverse: input.reverse,
            skips_security: input.no_security,
            ..MirrorConfig::new(input.from, input.topics)
        });
        let plan = match input.dry_run {
            true => self.admin.check_mirror(&input.mirror, config).await?,
            false => self.admin.create_mirror(&input.mirror, config).await?,
        };
        to_plan(&input.mirror, plan, input.dry_run)
    }

    pub(crate) async fn alter_mirror(&self, input: AlterMirror) -> Result<Done> {
        let found = self.admin.mirrors().await?.into_iter().find(|mirror| mirror.name == input.mirror);
        let missing =
            || Error::not_found(format!("mirror {} does not exist", shorten(&input.mirror)), "list the mirrors");
        let mut config = found.ok_or_else(missing)?.config;
        config.source = input.from.unwrap_or(config.source);
        config.topics = input.topics.unwrap_or(config.topics);
        config.exclude = input.exclude.unwrap_or(config.exclude);
        config.throttle = input.throttle.unwrap_or(config.throttle);
        config.reverse = input.reverse.or(config.reverse).filter(|url| !url.is_empty());
        config.skips_security = input.no_security.unwrap_or(config.skips_security);
        self.admin.alter_mirror(&input.mirror, config).await?;
        Ok(Done {})
    }

    pub(crate) async fn pause_mirror(&self, input: MirrorName) -> Result<Done> {
        self.admin.pause_mirror(&input.mirror).await?;
        Ok(Done {})
    }

    pub(crate) async fn resume_mirror(&self, input: MirrorName) -> Result<Done> {
        self.admin.resume_mirror(&input.mirror).await?;
        Ok(Done {})
    }

    pub(crate) async fn promote_mirror(&self, input: PromoteMirror) -> Result<MirrorPlan> {
        let mode = match input.mode.as_deref() {
            None | Some("checked") => PromotionMode::Checked,
            Some("switchover") => PromotionMode::Switchover,
            Some("forced") => PromotionMode::Forced,
            Some(mode) => {
                return Err(Error::invalid(
                    format!("invalid mode: {}", shorten(mode)),
                    "use checked, switchover or forced",
                ));
            }
        };
        if !input.dry_run {
            check_confirmed(input.confirm.as_deref(), &input.mirror)?;
        }
        let promotion = construct!(Promotion {
            mode,
            topics: parse_topics(&input.topics.unwrap_or_default())?,
            dry_run: input.dry_run
        });
        to_plan(&input.mirror, self.admin.promote_mirror(&input.mirror, promotion).await?, input.dry_run)
    }

    pub(crate) async fn resync_mirror(&self, input: ResyncMirror) -> Result<MirrorPlan> {
        check_confirmed(Some(&input.confirm), &input.mirror)?;
        to_plan(&input.mirror, self.admin.resync_mirror(&input.mirror, &parse_topics(&input.topics)?).await?, false)
    }

    pub(crate) async fn delete_mirror(&self, input: DeleteMirror) -> Result<Done> {
        check_confirmed(Some(&input.confirm), &input.mirror)?;
        self.admin.delete_mirror(&input.mirror, input.force).await?;
        Ok(Done {})
    }
}

fn parse_topics(names: &[String]) -> Result<Vec<TopicName>> {
    Ok(names.iter().map(|name| name.parse()).collect::<Result<_, _>>()?)
}

fn to_topic(mirror: &str, topic: &api::MirroredTopic) -> MirroredTopic {
    MirroredTopic {
        mirror: mirror.into(),
        topic: topic.name.clone(),
        state: topic.state.name().into(),
        partitions: topic.partition_count,
        lag: topic.lag(),
        fetched_ms_ago: topic.fetched_ms_ago(),
        has_problems: topic.partitions.iter().any(|partition| partition.problem.is_some()),
    }
}

fn to_plan(mirror: &str, plan: api::MirrorPlan, is_dry_run: bool) -> Result<MirrorPlan> {
    if let Some(blocker) = plan.blockers.first().filter(|_| !is_dry_run) {
        return Err(Error::new(
            StatusCode::CONFLICT,
            "change_refused",
            blocker,
            "nothing has changed; a dry run lists all reasons",
        ));
    }
    let topics = plan.topics.iter().map(|topic| to_topic(mirror, topic)).collect();
    Ok(MirrorPlan { topics, notes: plan.notes, blockers: plan.blockers })
}
