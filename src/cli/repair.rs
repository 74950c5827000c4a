//! `highwater repair`: shows what is left of Raft groups without a majority, and the records without an intact copy.
//! On confirmation it continues from what is left.

mod bucket;

use super::{
    CommandContext, error_with_advice,
    output::{self, Row},
};
use highwater_client::{Admin, GroupRepair, LostRecords, RepairOutcome, RepairPlan, WithoutSurvivor};
use highwater_protocol::types::NodeId;
use serde::Serialize;
use std::process::ExitCode;

/// Arguments of `highwater repair`.
#[derive(clap::Args)]
pub(super) struct Args {
    /// Carry out the plan with this id; acknowledged writes that no survivor has are lost
    #[arg(long, value_name = "PLAN", value_parser = parse_plan_id)]
    confirm: Option<u32>,
    /// Also restart partitions and coordinators of which no replica survives, with only the records in the bucket
    #[arg(long, requires = "confirm")]
    allow_empty: bool,
    /// Print the records of a replica that a repair has discarded, for `produce --json`; FILE is in DATA_DIR/set-aside
    #[arg(long, value_name = "FILE", conflicts_with = "confirm")]
    read_set_aside: Option<std::path::PathBuf>,
    /// Delete what repairs have set aside on all nodes, before the end of its grace period
    #[arg(long, conflicts_with_all = ["confirm", "read_set_aside"])]
    purge: bool,
    /// Also delete the replicas that a repaired controller has forgotten; they may be the only copy of their records
    #[arg(long, requires = "purge", conflicts_with_all = ["confirm", "read_set_aside"])]
    forgotten: bool,
}

fn parse_plan_id(text: &str) -> Result<u32, &'static str> {
    u32::from_str_radix(text, 16).map_err(|_| "expected the id that `highwater repair` prints, such as 5f3a09c1")
}

#[derive(Serialize)]
struct Report {
    /// Absent if there is nothing to repair.
    plan: Option<String>,
    confirmed: bool,
    raft_groups: Vec<GroupRow>,
    lost_records: Vec<LostRow>,
    lost_nodes: Vec<u32>,
    orphans: Vec<OrphanRow>,
    offsets_beyond_end: Vec<OffsetRow>,
    all_offsets_checked: Option<bool>,
    #[serde(flatten)]
    bucket: bucket::BucketReport,
}

#[derive(Serialize)]
struct GroupRow {
    name: String,
    group: u64,
    nodes: Vec<u32>,
    survivors: Vec<SurvivorRow>,
    may_lose: String,
    restarted: bool,
}

#[derive(Serialize)]
struct SurvivorRow {
    node: u32,
    voter: bool,
    term: u64,
    last_index: u64,
    end_offset: Option<u64>,
}

#[derive(Serialize)]
struct LostRow {
    name: String,
    group: u64,
    node: u32,
    /// The first and the last offset of each range.
    offsets: Vec<(u64, u64)>,
    /// The first lost offset, if the number of records is unknown.
    uncounted_from: Option<u64>,
    lost: String,
    notes: Vec<String>,
    unreachable_nodes: Vec<u32>,
}

impl LostRow {
    fn new(it: &LostRecords) -> Self {
        let offsets: Vec<_> = it.offsets.iter().map(|(first, end)| (*first, end.saturating_sub(1))).collect();
        let ranges: Vec<_> = offsets.iter().map(|(first, last)| format!("{first} to {last}")).collect();
        let lost = match (&it.topic, it.uncounted_from) {
            (None, _) => "some offset commits and changes to groups".into(),
            (Some(_), Some(first)) => format!("an unknown number of records at offset {first}"),
            (Some(_), None) if ranges.is_empty() => "no retained records".into(),
            (Some(_), None) => format!("offsets {}", ranges.join(", ")),
        };
        let lost = it.aborted_from.iter().fold(lost, |lost, first| {
            format!("{lost}; the transaction that begins at offset {first}, whose outcome is unknown")
        });
        let unreachable_nodes = it.unreachable.iter().map(|node| node.0).collect();
        let uncounted_from = it.uncounted_from.filter(|_| it.topic.is_some());
        Self {
            name: it.name(),
            group: it.group,
            node: it.node.0,
            offsets,
            uncounted_from,
            lost,
            notes: it.notes.clone(),
            unreachable_nodes,
        }
    }
}

impl Row for LostRow {
    const COLUMNS: &'static [&'static str] = &["RAFT GROUP", "NODE", "LOST", "UNREACHABLE"];
    fn cells(&self) -> Vec<String> {
        let unreachable = Some(join(&self.unreachable_nodes)).filter(|nodes| !nodes.is_empty());
        vec![self.name.clone(), self.node.to_string(), self.lost.clone(), output::or_dash(unreachable)]
    }
}

#[derive(Serialize)]
struct OrphanRow {
    node: u32,
    group: u64,
}

#[derive(Serialize)]
struct OffsetRow {
    group: String,
    topic: String,
    partition: u32,
    committed: u64,
    end: u64,
    moved_back: bool,
}

impl Row for OffsetRow {
    const COLUMNS: &'static [&'static str] = &["CONSUMER GROUP", "PARTITION", "COMMITTED", "NEW END", ""];
    fn cells(&self) -> Vec<String> {
        vec![
            self.group.clone(),
            format!("{}/{}", self.topic, self.partition),
            self.committed.to_string(),
            self.end.to_string(),
            if self.moved_back { "moved back" } else { "not moved" }.into(),
        ]
    }
}

impl GroupRow {
    const COLUMNS: &[&str] = &["RAFT GROUP", "NODES", "SURVIVOR", "TERM", "LAST INDEX", "END OFFSET", "MAY BE LOST"];

    fn new(group: &GroupRepair, restarted: bool) -> Self {
        let may_lose = match (&group.topic, group.survivors.is_empty(), group.end_offset()) {
            (Some(_), true, None | Some(0)) => "all records".into(),
            (Some(_), _, Some(end)) => format!("records from offset {end}"),
            (Some(_), false, None) => "the latest records".into(),
            (None, ..) if group.group == highwater_protocol::limits::CONTROLLER_GROUP => {
                "the latest changes to topics, nodes, users and ACLs".into()
            }
            (None, true, _) => "all its consumer groups".into(),
            (None, false, _) => "the latest offset commits".into(),
        };
        let survivors = group.survivors.iter().map(|it| SurvivorRow {
            node: it.node.0,
            voter: it.voter,
            term: it.term,
            last_index: it.last_index,
            end_offset: it.end_offset,
        });
        let nodes = group.nodes.iter().map(|node| node.0).collect();
        Self { name: group.name(), group: group.group, nodes, survivors: survivors.collect(), may_lose, restarted }
    }

    /// Returns one line for each survivor. Only the first, from which the group continues, names the group.
    fn lines(&self) -> Vec<Vec<String>> {
        let line = |survivor: Option<&SurvivorRow>, is_first: bool| {
            let once = |text: String| if is_first { text } else { String::new() };
            let host = |it: &SurvivorRow| format!("node {}{}", it.node, if it.voter { "" } else { " (no voter)" });
            vec![
                once(self.name.clone()),
                once(join(&self.nodes)),
                survivor.map_or("none".into(), host),
                output::or_dash(survivor.map(|it| it.term)),
                output::or_dash(survivor.map(|it| it.last_index)),
                output::or_dash(survivor.and_then(|it| it.end_offset)),
                once(self.may_lose.clone()),
            ]
        };
        let others = self.survivors.iter().skip(1).map(|survivor| line(Some(survivor), false));
        [line(self.survivors.first(), true)].into_iter().chain(others).collect()
    }
}

fn join(nodes: &[u32]) -> String {
    nodes.iter().map(u32::to_string).collect::<Vec<_>>().join(",")
}

pub(super) async fn run(context: CommandContext, args: Args) -> anyhow::Result<ExitCode> {
    if let Some(file) = &args.read_set_aside {
        return super::set_aside::print_records(file).await;
    }
    if args.purge {
        if args.forgotten {
            context.request(async |admin| admin.purge_forgotten_replicas().await).await?;
        } else {
            context.request(async |admin| admin.purge_set_aside().await).await?;
        }
        let text =
            || format!("purged what repairs have set aside{}", if args.forgotten { " or forgotten" } else { "" });
        context.output.print_value(&serde_json::json!({ "purged": true }), text)?;
        return Ok(ExitCode::SUCCESS);
    }
    let (plan, outcome) = context.with_client(async |client| plan_and_confirm(client.admin(), &args).await).await?;
    let report = Report::new(&plan, outcome.as_ref(), args.allow_empty);
    context.output.print_value(&report, || report.text())?;
    for hint in report.hints() {
        context.print_hint(|| hint);
    }

    let is_repaired = report.raft_groups.iter().all(|group| group.restarted) && (report.confirmed || plan.is_empty());
    Ok(if is_repaired { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn plan_and_confirm(admin: Admin, args: &Args) -> anyhow::Result<(RepairPlan, Option<RepairOutcome>)> {
    let plan = admin.plan_repair().await.map_err(error_with_advice)?;
    let outcome = match args.confirm {
        None => None,
        Some(id) if id == plan.id => {
            let without_survivor =
                if args.allow_empty { WithoutSurvivor::ContinueEmpty } else { WithoutSurvivor::Skip };
            Some(admin.repair(&plan, without_survivor).await.map_err(error_with_advice)?)
        }
        // This succeeds only for a plan that has been carried out already.
        Some(id) => {
            admin.confirm_repair(id, args.allow_empty).await.map_err(error_with_advice)?;
            return Ok((admin.plan_repair().await.map_err(error_with_advice)?, None));
        }
    };
    Ok((plan, outcome))
}

impl Report {
    fn new(plan: &RepairPlan, outcome: Option<&RepairOutcome>, allow_empty: bool) -> Self {
        let confirmed = outcome.is_some();
        let group_row = |it: &GroupRepair| GroupRow::new(it, confirmed && (allow_empty || !it.survivors.is_empty()));
        let offsets = outcome.iter().flat_map(|outcome| &outcome.offsets_beyond_end).map(|it| OffsetRow {
            group: it.group.to_string(),
            topic: it.topic.to_string(),
            partition: it.partition,
            committed: it.committed,
            end: it.end,
            moved_back: it.moved_back,
        });

        let raft_groups: Vec<_> = plan.groups.iter().map(group_row).collect();
        let hosts = |node: u32, restarted: bool| {
            raft_groups.iter().any(|it| it.restarted == restarted && it.nodes.contains(&node))
        };
        // A node that hosts only skipped groups keeps its data, and has the only copy of theirs.
        let is_given_up = |node: &&NodeId| !confirmed || hosts(node.0, true) || !hosts(node.0, false);
        let lost_nodes = plan.lost_nodes.iter().filter(is_given_up).map(|node| node.0).collect();
        Self {
            plan: (!plan.is_empty()).then(|| format!("{:08x}", plan.id)),
            confirmed,
            raft_groups,
            lost_records: plan.lost_records.iter().map(LostRow::new).collect(),
            lost_nodes,
            orphans: plan.orphans.iter().map(|(node, group)| OrphanRow { node: node.0, group: *group }).collect(),
            offsets_beyond_end: offsets.collect(),
            all_offsets_checked: outcome.map(|outcome| outcome.all_offsets_checked),
            bucket: bucket::BucketReport::new(plan),
        }
    }

    fn text(&self) -> String {
        let Some(plan) = &self.plan else {
            return "all Raft groups have a reachable majority; there is nothing to repair".into();
        };

        let count = output::pluralize(self.lost_records.len() as u64, "damaged range");
        let table = output::format_rows(&self.lost_records);
        let lost = match self.confirmed {
            true => format!("dropped {count}\n\n{table}"),
            false => format!("plan {plan}: {count} without an intact copy; nothing was changed\n\n{table}"),
        };
        let parts = [
            (!self.raft_groups.is_empty()).then(|| self.raft_groups_text(plan)),
            self.bucket.text(plan, self.confirmed),
            (!self.lost_records.is_empty()).then_some(lost),
        ];
        Vec::from_iter(parts.into_iter().flatten()).join("\n\n")
    }

    fn raft_groups_text(&self, plan: &str) -> String {
        let count = output::pluralize(self.raft_groups.len() as u64, "Raft group");
        let mut text = match self.confirmed {
            true => format!("repaired {} of {count}", self.raft_groups.iter().filter(|it| it.restarted).count()),
            false => format!("plan {plan}: {count} without a reachable majority; nothing was changed"),
        };
        let lines = self.raft_groups.iter().flat_map(GroupRow::lines);
        text += &format!("\n\n{}", output::format_table(GroupRow::COLUMNS, lines));
        if !self.lost_nodes.is_empty() {
            text += &format!("\n\nunreachable nodes, whose data is given up: {}", join(&self.lost_nodes));
        }
        if self.raft_groups.iter().any(|row| row.group == highwater_protocol::limits::CONTROLLER_GROUP) {
            text += "\n\nrevoked access may be valid again after the repair; check `highwater user list`, `highwater acl \
                     list` and `highwater security status`";
        }
        if !self.offsets_beyond_end.is_empty() {
            text += &format!("\n\n{}", output::format_rows(&self.offsets_beyond_end));
        }
        text
    }

    fn hints(&self) -> Vec<String> {
        let mut hints = Vec::new();
        for OrphanRow { node, group } in &self.orphans {
            hints.push(format!("node {node} keeps a replica of Raft group {group} that the controller has forgotten"));
        }
        if !self.orphans.is_empty() && self.plan.is_none() {
            hints.push("to delete forgotten replicas for good, run `highwater repair --purge --forgotten`".into());
        }
        let Some(plan) = &self.plan else { return hints };
        if self.confirmed {
            hints.push("the nodes keep what they discard in DATA_DIR/set-aside, for a day by default".into());
        }

        let notes =
            self.lost_records.iter().flat_map(|row| row.notes.iter().map(|note| format!("{}: {note}", row.name)));
        hints.extend(std::collections::BTreeSet::from_iter(notes));
        for LostRow { name, uncounted_from, .. } in &self.lost_records {
            hints.extend(uncounted_from.map(|first| {
                format!(
                    "{name} skips from offset {first} to unused offsets; consumers may read its later records again"
                )
            }));
        }
        if self.raft_groups.is_empty() {
            if !self.confirmed && self.lost_records.iter().any(|it| !it.unreachable_nodes.is_empty()) {
                hints.push("an unreachable node may have an intact copy; start it instead, if you can".into());
            }
            let confirm = || format!("to continue without these records, run `highwater repair --confirm {plan}`");
            hints.extend((!self.confirmed).then(confirm));
            return hints;
        }

        let has_empty = self.raft_groups.iter().any(|group| group.survivors.is_empty() && !group.restarted);
        if !self.confirmed {
            hints.push("if a missing node or disk can be brought back, do that instead: nothing is lost then".into());
            hints.push(format!("otherwise make sure that they stay off, and run `highwater repair --confirm {plan}`"));
            hints
                .extend(has_empty.then(|| {
                    "add --allow-empty to restart groups without a survivor, empty or from the bucket".into()
                }));
            return hints;
        }

        hints.extend(has_empty.then(|| "groups without a survivor were skipped; run `highwater repair` again".into()));
        hints.push("running nodes now copy the survivors' data; `highwater cluster status` shows the progress".into());
        hints.push("if it lists lost records, run `highwater repair` again".into());
        for node in &self.lost_nodes {
            hints.push(format!(
                "to restore the replication factor, start node {node} with an empty data directory, or add another \
                 node and run `highwater cluster remove {node} --no-wait`"
            ));
        }
        for OffsetRow { group, topic, partition, end, .. } in self.offsets_beyond_end.iter().filter(|it| !it.moved_back)
        {
            let group = output::shell_quote(group);
            hints.push(format!(
                "stop the members of {group}, then run `highwater group reset {group} --topic {topic} --partition \
                 {partition} --to {end}`"
            ));
        }
        if self.all_offsets_checked == Some(false) {
            hints.push("not all committed offsets could be checked; see `highwater group describe GROUP`".into());
        }
        hints
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_protocol::{api::Survivor, construct};

    #[test]
    fn confirmed_repair_does_not_give_up_a_node_that_hosts_only_skipped_groups() {
        let survivor = construct!(Survivor { node: NodeId(1), voter: true, term: 1, last_index: 1, end_offset: None });
        let group = |nodes: &[u32], survivors| {
            construct!(GroupRepair {
                nodes: nodes.iter().copied().map(NodeId).collect(),
                survivors,
                ..GroupRepair::default()
            })
        };
        let groups = vec![group(&[1, 2, 3], vec![survivor]), group(&[3, 4], Vec::new())];
        let plan = construct!(RepairPlan { groups, lost_nodes: [2, 3, 4].map(NodeId).into(), ..RepairPlan::default() });

        let outcome = RepairOutcome::default();
        assert_eq!(Report::new(&plan, None, false).lost_nodes, [2, 3, 4]);
        assert_eq!(Report::new(&plan, Some(&outcome), true).lost_nodes, [2, 3, 4]);
        assert_eq!(Report::new(&plan, Some(&outcome), false).lost_nodes, [2, 3]);
    }
}
