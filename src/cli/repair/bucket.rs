//! What a repair's plan says about the bucket.

use crate::output::{self, Row, pluralize};
use highwater_client::RepairPlan;
use highwater_protocol::types::display::escape;
use serde::Serialize;

#[derive(Serialize)]
pub(super) struct BucketReport {
    archived_records: Vec<ArchivedRow>,
    lost_objects: Vec<ObjectRow>,
}

#[derive(Serialize)]
struct ArchivedRow {
    name: String,
    /// The first and the last offset.
    offsets: Option<(u64, u64)>,
    aborted_transactions: u64,
    problem: Option<String>,
}

impl Row for ArchivedRow {
    const COLUMNS: &'static [&'static str] = &["PARTITION", "ONLY IN THE BUCKET", ""];
    fn cells(&self) -> Vec<String> {
        let outcome = match (&self.problem, self.aborted_transactions) {
            (Some(problem), _) => escape(problem).into_owned(),
            (None, 0) => "the partition continues with them".into(),
            (None, open) => {
                format!("the partition continues with them, without {}", pluralize(open, "unfinished transaction"))
            }
        };
        let offsets = self.offsets.map(|(first, last)| format!("offsets {first} to {last}"));
        vec![self.name.clone(), offsets.unwrap_or("unknown".into()), outcome]
    }
}

#[derive(Serialize)]
struct ObjectRow {
    name: String,
    /// The first and the last offset.
    offsets: (u64, u64),
    object: String,
}

impl Row for ObjectRow {
    const COLUMNS: &'static [&'static str] = &["PARTITION", "LOST AT MOST", "OBJECT"];
    fn cells(&self) -> Vec<String> {
        vec![self.name.clone(), format!("offsets {} to {}", self.offsets.0, self.offsets.1), self.object.clone()]
    }
}

impl BucketReport {
    pub(super) fn new(plan: &RepairPlan) -> Self {
        let inclusive = |(first, end): (u64, u64)| (first, end.saturating_sub(1));
        let archived = plan.groups.iter().filter_map(|group| {
            let archived =
                group.archived.as_ref().filter(|archived| archived.offsets.is_none_or(|(first, end)| first < end))?;
            Some(ArchivedRow {
                name: group.name(),
                offsets: archived.offsets.map(inclusive),
                aborted_transactions: archived.aborted_transactions,
                problem: archived.problem.clone(),
            })
        });
        let lost = plan.lost_objects.iter().map(|lost| ObjectRow {
            name: lost.partition.clone(),
            offsets: inclusive(lost.offsets),
            object: lost.name.clone(),
        });
        Self { archived_records: archived.collect(), lost_objects: lost.collect() }
    }

    pub(super) fn text(&self, plan: &str, is_confirmed: bool) -> Option<String> {
        if self.lost_objects.is_empty() {
            let rows = Some(&self.archived_records).filter(|rows| !rows.is_empty())?;
            return Some(output::format_rows(rows));
        }
        let count = pluralize(self.lost_objects.len() as u64, "missing or damaged object");
        let table = output::format_rows(&self.lost_objects);
        Some(match is_confirmed {
            true => format!("replaced {count} by what could be read\n\n{table}"),
            false => format!("plan {plan}: {count}; nothing was changed\n\n{table}"),
        })
    }
}
