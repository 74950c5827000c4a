//! The tables of quotas: one for rates and connections, and one for partitions and stored bytes.

use super::{Entity, Listed};
use crate::{
    CommandContext,
    cluster::moves::format_bytes,
    output::{Row, format_count, format_table, or_dash},
};
use highwater_protocol::types::security::{EntityName, QuotaKind};
use serde::Serialize;

const STORAGE_COLUMNS: &[&str] = &["USER", "TOPIC PREFIX", "PARTITIONS", "STORAGE"];

/// The limits of one entity.
#[derive(Default, Serialize)]
struct QuotaRow {
    user: Option<String>,
    is_default_user: bool,
    client_id: Option<String>,
    is_default_client_id: bool,
    produce_bytes_per_s: Option<u64>,
    fetch_bytes_per_s: Option<u64>,
    requests_per_s: Option<u64>,
    connections: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    topic_prefix: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    partitions: Option<Storage>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stored_bytes: Option<Storage>,
}

#[derive(Clone, Copy, Serialize)]
struct Storage {
    limit: u64,
    used: Option<u64>,
}

impl QuotaRow {
    fn new(limits: &[Listed]) -> Self {
        let split = |name: &Option<EntityName>| match name {
            Some(EntityName::Named(name)) => (Some(name.clone()), false),
            other => (None, other.is_some()),
        };
        let mut row = Self::default();
        match &limits[0].entity {
            Entity::Clients(entity) => {
                (row.user, row.is_default_user) = split(&entity.user);
                (row.client_id, row.is_default_client_id) = split(&entity.client_id);
            }
            Entity::TopicPrefix(prefix) => row.topic_prefix = Some(prefix.clone()),
        }

        for &Listed { kind, limit, used, .. } in limits {
            match kind {
                QuotaKind::ProduceBytes => row.produce_bytes_per_s = Some(limit),
                QuotaKind::FetchBytes => row.fetch_bytes_per_s = Some(limit),
                QuotaKind::Requests => row.requests_per_s = Some(limit),
                QuotaKind::Connections => row.connections = Some(limit),
                QuotaKind::Partitions => row.partitions = Some(Storage { limit, used }),
                QuotaKind::StoredBytes => row.stored_bytes = Some(Storage { limit, used }),
                _ => {}
            }
        }
        row
    }

    fn has_node_limits(&self) -> bool {
        self.produce_bytes_per_s.or(self.fetch_bytes_per_s).or(self.requests_per_s).or(self.connections).is_some()
    }

    fn storage_cells(&self) -> Option<Vec<String>> {
        let cell = |storage: Option<Storage>, format: fn(u64) -> String| {
            or_dash(storage.map(|Storage { limit, used }| match used {
                Some(used) => format!("{} of {}", format(used), format(limit)),
                None => format(limit),
            }))
        };
        self.partitions.or(self.stored_bytes).map(|_| {
            vec![
                name(self.user.as_ref(), self.is_default_user),
                or_dash(self.topic_prefix.as_ref()),
                cell(self.partitions, format_count),
                cell(self.stored_bytes, format_bytes),
            ]
        })
    }
}

fn name(name: Option<&String>, is_default: bool) -> String {
    if is_default { EntityName::Default.to_string() } else { or_dash(name) }
}

impl Row for QuotaRow {
    const COLUMNS: &'static [&'static str] =
        &["USER", "CLIENT ID", "PRODUCE/S", "FETCH/S", "REQUESTS/S", "CONNECTIONS"];

    fn cells(&self) -> Vec<String> {
        vec![
            name(self.user.as_ref(), self.is_default_user),
            name(self.client_id.as_ref(), self.is_default_client_id),
            or_dash(self.produce_bytes_per_s.map(format_bytes)),
            or_dash(self.fetch_bytes_per_s.map(format_bytes)),
            or_dash(self.requests_per_s.map(format_count)),
            or_dash(self.connections.map(format_count)),
        ]
    }
}

/// Prints limits, of which those of one entity are next to each other.
pub(super) fn print(context: &CommandContext, limits: &[Listed], empty_notice: &str) -> anyhow::Result<()> {
    let rows: Vec<_> = limits.chunk_by(|a, b| a.entity == b.entity).map(QuotaRow::new).collect();
    let storage: Vec<_> = rows.iter().filter_map(QuotaRow::storage_cells).collect();
    if storage.is_empty() {
        return context.output.print_rows(&rows, empty_notice);
    }

    context.output.print_value(&rows, || {
        let per_node: Vec<_> = rows.iter().filter(|row| row.has_node_limits()).map(Row::cells).collect();
        let per_node = (!per_node.is_empty()).then(|| format_table(QuotaRow::COLUMNS, per_node) + "\n");
        per_node.unwrap_or_default() + &format_table(STORAGE_COLUMNS, storage)
    })
}
