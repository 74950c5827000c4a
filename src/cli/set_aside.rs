//! `highwater repair --read-set-aside`: prints the records of a discarded replica from a node's data directory.

use super::{output, record::JsonOutputRecord};
use anyhow::Context as _;
use highwater_broker::partition::set_aside::records_of;
use highwater_client::Delivery;
use highwater_protocol::types::TopicName;
use highwater_raft::{disk::RealDisk, log::read_set_aside};
use std::{
    io::{self, BufWriter, Write as _},
    path::Path,
    process::ExitCode,
};

/// A replica's files do not name its topic.
const TOPIC: TopicName = TopicName::from_static("set-aside");

/// Fails after printing the intact records if there is damage.
pub(super) async fn print_records(file: &Path) -> anyhow::Result<ExitCode> {
    let failed = || format!("failed to read {}", file.display());
    let path = file.canonicalize().with_context(failed)?;
    let (data_dir, name) = path.ancestors().nth(2).zip(path.file_name()).with_context(failed)?;
    let disk = RealDisk::for_reading(data_dir)?;

    let mut out = BufWriter::new(io::stdout());
    let mut next_offset = 0;
    let mut exit_code = ExitCode::SUCCESS;
    let mut print = |entry| {
        let records = records_of(entry, &mut next_offset).unwrap_or_else(|reason| {
            output::eprint_line(format!("warning: skipped damage: {reason}"));
            exit_code = ExitCode::FAILURE;
            Vec::new()
        });
        for record in records {
            serde_json::to_writer(&mut out, &JsonOutputRecord::from(&Delivery::from_stored(&TOPIC, 0, record, 0, 1)))?;
            writeln!(out)?;
        }
        Ok(())
    };
    read_set_aside(&disk, &name.to_string_lossy(), &mut print).await.with_context(failed)?;
    out.flush()?;
    Ok(exit_code)
}
