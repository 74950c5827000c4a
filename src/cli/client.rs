//! `highwater client`: lists the connected clients of all nodes, with what each uses, and closes their connections.

use super::{
    CommandContext,
    cluster::moves::format_bytes,
    output::{self, Row, format_count, pluralize},
    time::format_duration,
};
use highwater_client::ClientUsage;
use highwater_protocol::{api::CloseConnections, construct, types::NodeId};
use serde::Serialize;
use std::{cmp::Reverse, process::ExitCode};

/// Subcommands of `highwater client`.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// List the clients of all nodes, with their rates over the last 5 to 10 seconds; the busiest comes first
    #[command(alias = "ls")]
    List {
        /// Show only this user's clients; ANONYMOUS selects those without a login
        #[arg(value_name = "USER")]
        of_user: Option<String>,
        /// Show only the clients with this client id
        #[arg(long, value_name = "ID")]
        client_id: Option<String>,
        /// The column to sort by, highest first
        #[arg(long, value_enum, default_value_t = Order::Bytes)]
        sort: Order,
        /// Show only the first N rows
        #[arg(long, value_name = "N")]
        limit: Option<usize>,
    },
    /// Close the connections of the clients that match all given values; most clients connect again by themselves
    Close(Selection),
}

#[derive(clap::Args)]
#[command(group = clap::ArgGroup::new("selection").required(true).multiple(true))]
pub(super) struct Selection {
    /// Close only this user's connections; ANONYMOUS selects those without a login
    #[arg(value_name = "USER", group = "selection")]
    of_user: Option<String>,
    /// Close only the connections with this client id
    #[arg(long, value_name = "ID", group = "selection")]
    client_id: Option<String>,
    /// Close only the connections from this host, as `client list` shows it
    #[arg(long, value_name = "HOST", group = "selection")]
    host: Option<String>,
    /// Close only the connections of this protocol, as `client list` shows it
    #[arg(long, value_name = "NAME", group = "selection")]
    protocol: Option<String>,
    /// Close only the connections to this node
    #[arg(long, value_name = "ID")]
    node: Option<u32>,
}

#[derive(Serialize)]
struct ClosedRow {
    node: NodeId,
    closed_connections: u64,
}

impl Row for ClosedRow {
    const COLUMNS: &'static [&'static str] = &["NODE", "CLOSED CONNECTIONS"];

    fn cells(&self) -> Vec<String> {
        vec![self.node.to_string(), format_count(self.closed_connections)]
    }
}

#[derive(Clone, Copy, clap::ValueEnum)]
pub(super) enum Order {
    /// Bytes produced plus bytes fetched
    Bytes,
    /// Bytes produced
    Produce,
    /// Bytes fetched
    Fetch,
    /// Requests
    Requests,
    /// Open connections
    Connections,
    /// Share of the time that a quota holds the client
    Throttled,
}

impl Order {
    fn key(self, client: &ClientUsage) -> u64 {
        match self {
            Self::Bytes => client.produce_bytes_per_s.saturating_add(client.fetch_bytes_per_s),
            Self::Produce => client.produce_bytes_per_s,
            Self::Fetch => client.fetch_bytes_per_s,
            Self::Requests => client.requests_per_s,
            Self::Connections => client.connections,
            Self::Throttled => client.throttled_percent,
        }
    }
}

#[derive(Serialize)]
struct ClientRow(#[serde(with = "ClientFields")] ClientUsage);

/// The names and the order of the fields in JSON, which differ from those on the wire.
#[derive(Serialize)]
#[serde(remote = "ClientUsage")]
struct ClientFields {
    user: String,
    client_id: String,
    host: String,
    protocol: String,
    node: NodeId,
    connections: u64,
    connected_s: u64,
    produce_bytes_per_s: u64,
    fetch_bytes_per_s: u64,
    requests_per_s: u64,
    throttled_percent: u64,
}

impl Row for ClientRow {
    const COLUMNS: &'static [&'static str] = &[
        "USER",
        "CLIENT ID",
        "HOST",
        "PROTOCOL",
        "NODE",
        "CONNECTIONS",
        "AGE",
        "PRODUCE/S",
        "FETCH/S",
        "REQUESTS/S",
        "THROTTLED",
    ];

    fn cells(&self) -> Vec<String> {
        let Self(client) = self;
        vec![
            client.user.clone(),
            client.client_id.clone(),
            client.host.clone(),
            client.protocol.clone(),
            client.node.to_string(),
            format_count(client.connections),
            format_duration(client.connected_s.saturating_mul(1_000)),
            format_bytes(client.produce_bytes_per_s),
            format_bytes(client.fetch_bytes_per_s),
            format_count(client.requests_per_s),
            format!("{}%", client.throttled_percent),
        ]
    }
}

pub(super) async fn run(context: CommandContext, command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::List { of_user, client_id, sort, limit } => list(context, of_user, client_id, sort, limit).await,
        Command::Close(selection) => close(context, selection).await,
    }
}

async fn close(context: CommandContext, selection: Selection) -> anyhow::Result<ExitCode> {
    let Selection { of_user, client_id, host, protocol, node } = selection;
    let request = construct!(CloseConnections { user: of_user, client_id, host, protocol });
    let results = context.request(async |admin| admin.close_connections(node.map(NodeId), &request).await);

    let mut rows = Vec::new();
    let mut status = ExitCode::SUCCESS;
    for (node, result) in results.await? {
        match result {
            Ok(0) => {}
            Ok(closed_connections) => rows.push(ClosedRow { node, closed_connections }),
            Err(error) => {
                output::eprint_line(format!("error: the connections to node {node} may still be open: {error}"));
                status = ExitCode::FAILURE;
            }
        }
    }
    context.output.print_rows(&rows, "no such client is connected")?;
    Ok(status)
}

async fn list(
    context: CommandContext,
    of_user: Option<String>,
    client_id: Option<String>,
    sort: Order,
    limit: Option<usize>,
) -> anyhow::Result<ExitCode> {
    let mut listing =
        context.request(async |admin| admin.clients(of_user.as_deref(), client_id.as_deref()).await).await?;

    listing.clients.sort_by_key(|client| Reverse((sort.key(client), client.requests_per_s)));
    let rows: Vec<_> = listing.clients.into_iter().take(limit.unwrap_or(usize::MAX)).map(ClientRow).collect();
    context.output.print_rows(&rows, "no such client is connected")?;

    for (node, error) in &listing.failed_nodes {
        output::eprint_line(format!("warning: the clients of node {node} are missing: {error}"));
    }
    if listing.omitted > 0 {
        let omitted = pluralize(listing.omitted, "client");
        output::eprint_line(format!("warning: left out {omitted} with little traffic; select a user or a client id"));
    }
    Ok(ExitCode::SUCCESS)
}
