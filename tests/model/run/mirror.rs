//! Mirrors the cluster that a script has left, which the model has judged, and compares the copy with it.

use super::{Run, observer::Observer};
use crate::{clients::native::Native, script::GROUPS, spec::settings::TIERING, testbed::Testbed};
use anyhow::{Result, bail, ensure};
use highwater::client::MirrorConfig;
use highwater_protocol::api::Refused;
use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};
use tokio::time::sleep;

/// The number of seconds after which the mirror must equal its source, which goes on with retention and schedules.
const SECONDS_MAX: u32 = 20;

impl Run {
    pub(super) async fn check_mirror(&mut self) -> Result<()> {
        let bed = Rc::new(Testbed::new(self.bed.cluster.start_second_cluster().await, self.bed.requests.clone()));
        let admin = bed.cluster.client().await.admin();
        let plan = admin.create_mirror("copy", MirrorConfig::new(self.bed.cluster.url(), ["*"])).await?;
        ensure!(plan.blockers.is_empty(), "the cluster cannot be mirrored: {:?}", plan.blockers);
        let native = Native::new(&bed);
        let mut observer = Observer::new(&native.network);

        let mut difference = String::new();
        for _ in 0..SECONDS_MAX {
            sleep(Duration::from_secs(1)).await;
            let (Ok(source), Ok(mirror)) = (describe(&mut self.observer).await, describe(&mut observer).await) else {
                continue;
            };
            if source == mirror {
                return Ok(());
            }
            let only = |a: &BTreeSet<String>, b| format!("{:.600}", format!("{:?}", Vec::from_iter(a.difference(b))));
            difference = format!("it lacks {}, and adds {}", only(&source, &mirror), only(&mirror, &source));
        }
        let problems: Vec<_> = admin.mirrors().await?.iter().flat_map(|mirror| mirror.all_problems()).collect();
        bail!("the mirror differs from its source: {difference}; problems: {problems:?}")
    }
}

/// Returns a line for each thing that a mirror copies.
async fn describe(observer: &mut Observer) -> Result<BTreeSet<String>, Refused> {
    let names: Vec<_> = observer.snapshot(&[]).await?.logs.into_keys().collect();
    let snapshot = observer.snapshot(&names).await?;
    let mut lines = BTreeSet::from_iter(observer.acls().await?.iter().map(|acl| format!("{acl:?}")));

    for (name, topic) in &snapshot.logs {
        // Each cluster has its own ids of queues, decides what it tiers, and compacts in its own time.
        let settings = topic.settings.iter().filter(|(name, _)| !TIERING.contains(&name.as_str()));
        let settings = settings.map(|(name, value)| (name, Some(value).filter(|_| !name.starts_with("queue."))));
        lines.extend(settings.map(|setting| format!("{name}: {setting:?}")));
        let is_compacted = topic.settings.get("cleanup.policy").is_some_and(|policy| policy.contains("compact"));

        let committed = snapshot.committed.get(name).into_iter().flat_map(|topic| &topic.logs);
        for (partition, (log, committed)) in topic.logs.iter().zip(committed).enumerate() {
            lines.insert(format!("{name}/{partition}: offsets {}..{}", log.start, log.end));
            if is_compacted {
                let records =
                    committed.entries.iter().filter_map(|(offset, entry)| Some((offset, entry.record.as_ref()?)));
                let latest: BTreeMap<_, _> = records.map(|(offset, record)| (&record.key, (offset, record))).collect();
                let present = latest.values().filter(|(_, record)| record.key.is_some() && record.value.is_some());
                lines.extend(present.map(|latest| format!("{name}/{partition}: {latest:?}")));
            } else {
                lines.extend(
                    log.entries
                        .iter()
                        .map(|(offset, it)| format!("{name}/{partition}: {offset} {:?} {}", it.record, it.timestamp)),
                );
                lines.insert(format!("{name}/{partition}: committed {:?}", Vec::from_iter(committed.entries.keys())));
            }
        }
    }
    lines.extend(snapshot.queues.iter().map(|(queue, it)| format!("{queue:?}: {:?} {:?}", it.unsettled, it.counts)));

    for group in GROUPS {
        for ((topic, partition), (offset, metadata)) in observer.group(group, &snapshot.topics).await? {
            let end =
                snapshot.logs.get(&topic).and_then(|topic| topic.logs.get(partition as usize)).map_or(0, |log| log.end);
            lines.insert(format!("{group} in {topic}/{partition}: {} {metadata:?}", offset.min(end)));
        }
    }
    Ok(lines)
}
