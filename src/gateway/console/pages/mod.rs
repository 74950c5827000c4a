//! The console's pages: HTML that is rendered from the views of the operations.
//!
//! A page is a template and the operations that it shows. Its forms post to its own address, and name one of the
//! [`actions`]. The script in `assets` only fetches a page again, so everything works without it. Rules, limits and
//! authorization belong to the operations.

mod actions;
mod chart;
mod format;
mod request;
mod templates;

use super::{
    Error,
    model::{HistoryQuery, ListQuery, Nothing, PartitionQuery, ReadRecords, ReadersQuery, RecordList},
    schema::from_pairs,
};
use actions::Outcome;
use axum::{
    Router,
    http::{Method, StatusCode, header::CONTENT_TYPE},
    response::{IntoResponse as _, Redirect, Response},
    routing::{MethodRouter, get},
};
use minijinja::{Value, context, value::Serde};
use request::PageRequest;
use serde::Serialize;
use std::{sync::Arc, time::Duration};
use templates::render;
use tokio::time::timeout;

const OVERVIEW_PARTITIONS: u32 = 6;
/// Only the controller knows the moves, and the topology is needed most while it has no leader.
const MOVES_TIMEOUT: Duration = Duration::from_secs(2);
const TOPIC_READERS: u32 = 10;
const LISTED_RECORDS: u32 = 50;
/// A list shows this much of each key, value and header, and links to the record's own page.
const LISTED_PAYLOAD_BYTES: u32 = 2 << 10;
/// A record's own page shows this much. The JSON API returns whole records.
const SHOWN_PAYLOAD_BYTES: u32 = 256 << 10;

/// A page that shows one operation, whose input is the page's parameters. The template has the result as `view`.
/// Further operations may fail alone; each result has its operation's name, and is `none` after an error.
macro_rules! page_of {
    ($operation:ident, $template:literal $(, $detail:ident)*) => {
        page($template, |request: Arc<PageRequest>| async move {
            let input = from_pairs(request.parameters())?;
            let view = request.visit.operations.$operation(input).await?;
            $(let $detail = request.visit.operations.$detail(Nothing {}).await.ok();)*
            Ok(context! { view => Serde(view) $(, $detail => Serde($detail))* })
        })
    };
}

/// Returns the pages, which need a [`Visit`](super::Visit).
pub(super) fn routes() -> Router {
    Router::new()
        .route("/", page("overview.html", overview))
        .route("/topology", page("topology.html", topology))
        .route("/topics", page_of!(topics, "topics.html"))
        .route("/new-topic", page("new_topic.html", |_| async { Ok(context! {}) }))
        .route("/topics/{topic}", page("topic.html", topic))
        .route("/topics/{topic}/settings", page_of!(topic_settings, "settings.html"))
        .route("/topics/{topic}/messages", page("messages.html", messages))
        .route("/topics/{topic}/messages/{partition}/{from}", page("message.html", message))
        .route("/groups", page_of!(groups, "groups.html"))
        .route("/groups/{group}", page_of!(group, "group.html"))
        .route("/queues", page_of!(queues, "queues.html"))
        .route("/queues/{topic}/{queue}", page("queue.html", queue))
        .route("/queues/{topic}/{queue}/dead-letters", page_of!(dead_letters, "dead_letters.html"))
        .route("/mirrors", page_of!(mirrors, "mirrors.html"))
        .route("/clients", page_of!(clients, "clients.html"))
        .route("/quotas", page_of!(quotas, "quotas.html"))
        .route("/users", page_of!(users, "users.html", identity))
        .route("/acls", page_of!(acls, "acls.html", identity))
}

/// Returns the style sheet, the script and the logo, which need no login.
pub(super) fn assets() -> Router {
    let asset = |content_type: &'static str, text: &'static str| -> MethodRouter {
        get(move || async move { ([(CONTENT_TYPE, content_type)], text) })
    };
    Router::new()
        .route("/assets/console.css", asset("text/css; charset=utf-8", include_str!("assets/console.css")))
        .route("/assets/console.js", asset("text/javascript; charset=utf-8", include_str!("assets/console.js")))
        .route("/assets/logo.svg", asset("image/svg+xml", include_str!("assets/logo.svg")))
}

/// Renders the login form, which leads to the address `next`.
pub(super) fn login_page(next: &str, error: Option<&Error>) -> Response {
    render(
        "login.html",
        StatusCode::OK,
        context! { next, error => Serde(error), request => context! { form => context! {} } },
    )
}

/// Renders an error that precedes every page, such as a rejected request or an unknown address.
pub(super) fn error_page(error: &Error) -> Response {
    render("rejected.html", error.status, context! { error => Serde(error) })
}

/// Serves `template` with the variables that `load` returns, and performs the actions of its forms.
fn page<Load, Loading>(template: &'static str, load: Load) -> MethodRouter
where
    Load: Fn(Arc<PageRequest>) -> Loading + Copy + Send + Sync + 'static,
    Loading: Future<Output = Result<Value, Error>> + Send + 'static,
{
    let handler = move |request: PageRequest| async move {
        let mut failure = None;
        if request.method == Method::POST {
            match actions::submit(&request).await {
                Outcome::Done(address) => return Redirect::to(&address).into_response(),
                Outcome::Unconfirmed { preview, error } => {
                    return request.render("confirm.html", context! { preview }, error.as_ref());
                }
                Outcome::Failed(error) => failure = Some(error),
            }
        }

        let request = Arc::new(request);
        match load(request.clone()).await {
            Ok(variables) => request.render(template, variables, failure.as_ref()),
            Err(error) => request.render("error.html", context! {}, Some(&failure.unwrap_or(error))),
        }
    };
    get(handler).post(handler)
}

/// Describes a part of a page that may fail alone, for example for lack of a right: its `view`, or its `error`.
fn part<View: Serialize>(result: Result<View, Error>) -> Value {
    context! { view => Serde(result.as_ref().ok()), error => Serde(result.as_ref().err()) }
}

async fn overview(request: Arc<PageRequest>) -> Result<Value, Error> {
    let operations = &request.visit.operations;
    let first_partitions = PartitionQuery { per_page: Some(OVERVIEW_PARTITIONS), ..PartitionQuery::default() };
    let charts = async {
        let history = operations.history(HistoryQuery::default()).await;
        match &history {
            // A team's user gets the traffic of its own topics instead.
            Err(error) if error.status == StatusCode::FORBIDDEN => {
                match operations.activity(HistoryQuery::default()).await {
                    Ok(activity) => (history, Some(activity), None),
                    Err(error) => (Err(error), None, None),
                }
            }
            _ => (history, None, operations.node_usage(Nothing {}).await.ok()),
        }
    };
    let (cluster, (history, activity, usage), identity, partitions, dev) = tokio::join!(
        operations.cluster(Nothing {}),
        charts,
        operations.identity(Nothing {}),
        operations.partitions(first_partitions),
        operations.dev(Nothing {}),
    );
    Ok(context! {
        cluster => Serde(cluster?),
        history => part(history),
        activity => Serde(activity),
        usage => Serde(usage),
        identity => Serde(identity.ok()),
        partitions => part(partitions),
        dev => Serde(dev.ok()),
    })
}

async fn topology(request: Arc<PageRequest>) -> Result<Value, Error> {
    let operations = &request.visit.operations;
    let selected_partitions = from_pairs(request.parameters())?;
    let moves_page = request.parameter("moves_page").and_then(|page| page.parse().ok());
    let (cluster, usage, partitions, moves, dev) = tokio::join!(
        operations.cluster(Nothing {}),
        operations.node_usage(Nothing {}),
        operations.partitions(selected_partitions),
        timeout(MOVES_TIMEOUT, operations.moves(ListQuery { search: None, page: moves_page, per_page: Some(10) })),
        operations.dev(Nothing {}),
    );
    Ok(context! {
        cluster => Serde(cluster?),
        usage => Serde(usage.ok()),
        partitions => Serde(partitions?),
        moves => Serde(moves.ok().and_then(Result::ok)),
        dev => Serde(dev.ok()),
    })
}

async fn topic(request: Arc<PageRequest>) -> Result<Value, Error> {
    let operations = &request.visit.operations;
    let selected_topic = from_pairs(request.parameters())?;
    let selected_samples = from_pairs(request.parameters())?;
    let readers_page = request.parameter("readers_page").and_then(|page| page.parse().ok());
    let selected_readers: ReadersQuery = from_pairs(request.parameters())?;
    let selected_readers = ReadersQuery { page: readers_page, per_page: Some(TOPIC_READERS), ..selected_readers };
    let (view, history, readers) = tokio::join!(
        operations.topic(selected_topic),
        operations.topic_history(selected_samples),
        operations.topic_readers(selected_readers),
    );
    Ok(context! { view => Serde(view?), history => part(history), readers => part(readers) })
}

async fn queue(request: Arc<PageRequest>) -> Result<Value, Error> {
    let operations = &request.visit.operations;
    let selected_queue = from_pairs(request.parameters())?;
    let selected_samples = from_pairs(request.parameters())?;
    let (view, history) = tokio::join!(operations.queue(selected_queue), operations.queue_history(selected_samples));
    Ok(context! { view => Serde(view?), history => part(history) })
}

async fn messages(request: Arc<PageRequest>) -> Result<Value, Error> {
    match read_records(&request, LISTED_RECORDS, LISTED_PAYLOAD_BYTES).await {
        // A wrong filter is corrected in its form, and a user who may not read a topic may still write to it.
        Err(error) if ![StatusCode::BAD_REQUEST, StatusCode::FORBIDDEN].contains(&error.status) => Err(error),
        records => Ok(context! { records => part(records) }),
    }
}

async fn message(request: Arc<PageRequest>) -> Result<Value, Error> {
    let view = read_records(&request, 1, SHOWN_PAYLOAD_BYTES).await?;
    Ok(context! { view => Serde(view) })
}

async fn read_records(request: &PageRequest, limit: u32, payload_bytes: u32) -> Result<RecordList, Error> {
    let selection: ReadRecords = from_pairs(request.parameters())?;
    let input = ReadRecords { limit: Some(limit), truncate: Some(payload_bytes), wait_ms: None, ..selection };
    request.visit.operations.read_records(input).await
}
