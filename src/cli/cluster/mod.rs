//! `highwater cluster`: shows the state of the cluster, and changes its shape.

pub(super) mod change;
mod export;
pub(super) mod health;
pub(super) mod moves;
mod progress;
mod scrub;
mod status;
pub(super) mod storage;
mod upgrade;

use super::{
    CommandContext,
    output::{Row, format_rows},
};
use change::ChangeOptions;
use highwater_client::ClusterChange;
use highwater_protocol::types::NodeId;
use std::process::ExitCode;

/// Maximum number of Raft groups in a table that is part of a longer output. JSON output has all.
const TABLE_ROWS_MAX: usize = 20;

/// Subcommands of `highwater cluster`.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Show nodes, leaders, and moves, replicas that lag, are damaged or are being rebuilt, and what one more failure
    /// would stop; exits with 1 if the cluster is unhealthy
    Status,
    /// Check that all partitions, the controller and the group coordinators keep a quorum if a node stops now; exits
    /// with 1 if not
    SafeToStop {
        /// Id of the node
        node: u32,
    },
    /// Move all leaderships off a node, and give it no new replicas, as before maintenance; its replicas stay
    Drain {
        /// Id of the node
        node: u32,
        /// End the drain
        #[arg(long)]
        undo: bool,
        /// Show the plan, and change nothing
        #[arg(long)]
        dry_run: bool,
        /// Return as soon as the drain has started
        #[arg(long)]
        no_wait: bool,
    },
    /// Move all replicas off a live or dead node, and remove it for good; its id cannot be used again
    Remove {
        /// Id of the node
        node: u32,
        /// Cancel a removal that has not finished
        #[arg(long)]
        undo: bool,
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Even out replicas and preferred leaders over the nodes, and spread replicas over racks
    Rebalance(ChangeOptions),
    /// List, watch, throttle or cancel the running moves of replicas
    Moves(moves::Args),
    /// Show or change the limit on what each node sends to replicas that lag or are being rebuilt; moves have their own
    Throttle {
        /// New limit in bytes per second and node, as in 50MB or 1GiB; or `unlimited` or `default`
        #[arg(value_parser = storage::parse_catch_up_throttle)]
        rate: Option<storage::Throttle>,
    },
    /// Verify all stored data now, and repair damage from other replicas; exits with 1 if damage remains or a node did
    /// not finish
    Scrub(scrub::Args),
    /// Enable the features and formats of the release that all nodes now run; the upgrade can then no longer be rolled
    /// back
    FinalizeUpgrade,
    /// Print all topics with their settings and work queues as TOML
    Export,
    /// Show how the cluster differs from a file in the format of `cluster export`, then create and change topics to
    /// match it; deletes nothing, and exits with 1 if a difference cannot be applied
    Apply(export::ApplyArgs),
}

pub(super) async fn run(context: CommandContext, command: Command) -> anyhow::Result<ExitCode> {
    let (change, options) = match command {
        Command::Status => return status::run(context).await,
        Command::SafeToStop { node } => return health::safe_to_stop(context, NodeId(node)).await,
        Command::FinalizeUpgrade => return upgrade::finalize(context).await,
        Command::Export => return export::export(&context).await,
        Command::Apply(args) => return export::apply(&context, args).await,
        Command::Moves(args) => return context.run(moves::run, args).await,
        Command::Throttle { rate } => return storage::throttle(context, rate).await,
        Command::Scrub(args) => return context.run(scrub::run, args).await,
        Command::Drain { node, undo, dry_run, no_wait } => {
            let change = if undo { ClusterChange::Activate } else { ClusterChange::Drain };
            (change(NodeId(node)), ChangeOptions { dry_run, no_wait, throttle: None })
        }
        Command::Remove { node, undo, options } => {
            let change = if undo { ClusterChange::Activate } else { ClusterChange::Remove };
            (change(NodeId(node)), options)
        }
        Command::Rebalance(options) => (ClusterChange::Rebalance, options),
    };
    change::run(&context, options, async |_| Ok(change)).await
}

/// Formats `shown` as a paragraph, which is empty without rows. `lister` is what lists all `total` rows.
fn table_paragraph<'a, R: Row + 'a>(shown: impl Iterator<Item = &'a R>, total: usize, lister: &str) -> String {
    let shown: Vec<_> = shown.take(TABLE_ROWS_MAX).collect();
    match total - shown.len() {
        _ if total == 0 => String::new(),
        0 => format!("\n\n{}", format_rows(shown)),
        hidden => format!("\n\n{}\nand {hidden} more; {lister} lists all", format_rows(shown)),
    }
}
