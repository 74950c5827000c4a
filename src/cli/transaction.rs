//! `highwater transaction`: lists and describes transactions.

use super::{
    CommandContext, error_with_advice,
    output::{self, Row, or_dash},
    time,
};
use highwater_client::{HoldingTransaction, TopicMetadata, TransactionDescription, TransactionState};
use highwater_protocol::types::{TopicPartition, TransactionalId, format_duration};
use serde::Serialize;

/// Subcommands of `highwater transaction`.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// List the transactions that have not finished
    #[command(alias = "ls")]
    List {
        /// Also list the transactional ids that have no such transaction
        #[arg(long)]
        all: bool,
    },
    /// Show a transactional id's producer, and the partitions and consumer groups of its transaction
    Describe {
        /// Transactional id
        id: TransactionalId,
    },
}

#[derive(Serialize)]
struct TransactionRow {
    id: String,
    state: String,
    producer: i64,
    epoch: u16,
    /// Time since an unfinished transaction began.
    age_ms: Option<u64>,
    timeout_ms: u32,
}

impl From<&TransactionDescription> for TransactionRow {
    fn from(transaction: &TransactionDescription) -> Self {
        let started_ms = transaction.started_ms.filter(|_| transaction.state.is_unfinished());
        Self {
            id: transaction.id.as_str().to_owned(),
            state: transaction.state.to_string(),
            producer: transaction.producer.0,
            epoch: transaction.epoch,
            age_ms: started_ms.map(|started_ms| time::now_ms().saturating_sub(started_ms)),
            timeout_ms: transaction.timeout_ms,
        }
    }
}

impl Row for TransactionRow {
    const COLUMNS: &'static [&'static str] = &["ID", "STATE", "PRODUCER", "EPOCH", "AGE", "TIMEOUT"];
    fn cells(&self) -> Vec<String> {
        vec![
            output::escape(&self.id).into_owned(),
            self.state.clone(),
            self.producer.to_string(),
            self.epoch.to_string(),
            or_dash(self.age_ms.map(format_duration)),
            format_duration(self.timeout_ms.into()),
        ]
    }
}

#[derive(Serialize)]
struct TransactionDetails {
    #[serde(flatten)]
    summary: TransactionRow,
    partitions: Vec<String>,
    groups: Vec<String>,
}

impl TransactionDetails {
    fn new(transaction: &TransactionDescription, topics: &[TopicMetadata]) -> Self {
        let name = |it: &TopicPartition| match topics.iter().find(|topic| topic.id == it.topic) {
            Some(topic) => format!("{}/{}", topic.name, it.partition),
            None => it.to_string(),
        };
        Self {
            summary: transaction.into(),
            partitions: transaction.partitions.iter().map(name).collect(),
            groups: transaction.groups.iter().map(ToString::to_string).collect(),
        }
    }

    fn format(&self) -> String {
        let mut text = output::format_rows([&self.summary]).trim_end().to_owned();
        for (label, names) in [("partitions", &self.partitions), ("consumer groups", &self.groups)] {
            if !names.is_empty() {
                text = format!("{text}\n{label}: {}", names.join(", "));
            }
        }
        text
    }
}

/// Explains, for `highwater why`, what readers wait for.
pub(super) fn format_holding_transaction(holding: &HoldingTransaction) -> String {
    let waiting = format!("readers of committed records wait at offset {}", holding.first_offset);
    let Some(transaction) = &holding.transaction else { return format!("{waiting} for an open transaction") };

    let row = TransactionRow::from(transaction);
    let next = match transaction.state {
        TransactionState::Open => format!(
            "it began {} ago, and is aborted after {}",
            or_dash(row.age_ms.map(format_duration)),
            format_duration(row.timeout_ms.into())
        ),
        _ => "it has its outcome, which is being written to its partitions".to_owned(),
    };
    let id = output::shell_quote(&output::escape(&row.id));
    format!("{waiting} for transaction {id}; {next} (highwater transaction describe {id})")
}

pub(super) async fn run(context: CommandContext, command: Command) -> anyhow::Result<()> {
    match command {
        Command::List { all } => {
            let list = context.request(async |admin| admin.transactions(all).await).await?;
            if list.is_truncated {
                output::eprint_line("warning: the list is too long, and some transactional ids are missing");
            }
            let rows: Vec<_> = list.transactions.iter().map(TransactionRow::from).collect();
            context.output.print_rows(&rows, if all { "no transactional ids" } else { "no unfinished transactions" })
        }
        Command::Describe { id } => {
            let details = context.with_admin(async |admin| {
                let transaction = admin.describe_transaction(&id).await.map_err(error_with_advice)?;
                Ok(TransactionDetails::new(&transaction, &admin.topics().await.unwrap_or_default()))
            });
            let details = details.await?;
            context.output.print_value(&details, || details.format())
        }
    }
}
