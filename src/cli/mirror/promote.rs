//! `highwater mirror promote` and `switchover`: show the plan, then carry it out.

use super::{find, format_lines, format_plan, print_plan};
use crate::{
    CommandContext, error_with_advice,
    output::{self, OutputFormat, pluralize},
    signals::ShutdownSignals,
    waiting::with_wait_notice,
};
use highwater_client::{Admin, MirrorState, Promotion, PromotionMode};
use highwater_protocol::construct;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) async fn run(
    context: &CommandContext,
    admin: &Admin,
    name: &str,
    promotion: Promotion,
) -> anyhow::Result<std::process::ExitCode> {
    let request = async |dry_run: bool, notice: &str| {
        let promote = admin.promote_mirror(name, construct!(Promotion { dry_run, ..promotion.clone() }));
        with_wait_notice(|| Some(notice.into()), promote).await.map_err(error_with_advice)
    };
    let plan = request(true, "comparing the mirror with its source").await?;
    if promotion.dry_run || !plan.blockers.is_empty() {
        return print_plan(context, &plan, "the mirror can be promoted; nothing has changed");
    }
    let is_table = context.output == OutputFormat::Table;
    if is_table {
        output::print_result(format_plan(&plan).trim_end())?;
    }

    let mut result = request(false, "promoting").await?;
    let conclusion = match result.topics.len() {
        0 => "no topic needed a promotion".into(),
        count => format!("promoted {}; clients can write to this cluster now", pluralize(count as u64, "topic")),
    };
    if promotion.mode == PromotionMode::Switchover && result.blockers.is_empty() {
        let mut signals = ShutdownSignals::install()?;
        tokio::select! {
            outcome = wait_until_reversed(admin, name) => outcome?,
            code = signals.recv() => {
                output::eprint_line(format!("the switchover continues by itself; `highwater mirror resume {name}` cancels it"));
                return Ok(code.into());
            }
        }
    }
    if is_table {
        result.topics.clear();
        // The ages in a note have grown since the plan.
        let without_digits = |note: &String| note.replace(|character: char| character.is_ascii_digit(), "");
        let shown: Vec<_> = plan.notes.iter().map(without_digits).collect();
        result.notes.retain(|note| !shown.contains(&without_digits(note)));
    }
    print_plan(context, &result, &conclusion)
}

/// Waits for the end of a switchover, and says what it waits for.
async fn wait_until_reversed(admin: &Admin, name: &str) -> anyhow::Result<()> {
    let mut shown = String::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let mirror = find(admin, name).await?;
        let waiting = match mirror.state {
            MirrorState::Reversed => return Ok(()),
            MirrorState::Promoted => "this cluster is the primary; making the source its mirror\n",
            MirrorState::SwitchingOver => "switching over\n",
            state => anyhow::bail!(
                "the switchover has been cancelled; mirror {name} is {}\n{}",
                state.name(),
                format_lines("note", &mirror.notes).trim_end()
            ),
        };
        let text = format!(
            "{waiting}{}{}",
            format_lines("note", &mirror.notes),
            format_lines("problem", &mirror.all_problems())
        );
        if text != shown {
            output::eprint_line(text.trim_end());
            shown = text;
        }
    }
}
