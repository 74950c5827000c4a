//! Everything that the pages and the JSON API can do. Each operation takes one input of [`model`](super::model) and
//! returns one view, using only the caller's client.

mod access;
mod activity;
mod cluster;
mod dead_letters;
mod deleted_topics;
mod groups;
mod jobs;
mod letter_scan;
mod mirrors;
mod produce;
mod queues;
mod read;
mod snapshots;
mod topics;

use super::{
    dev::Demo,
    error::{Error, Result},
    history::Recorder,
    model::{ListQuery, Paging},
    schema::shorten,
};
use axum::http::StatusCode;
use futures_util::{FutureExt as _, StreamExt as _, future::BoxFuture, stream};
use highwater_broker::runtime::Env;
use highwater_client::{Admin, Client, Producer};
use highwater_protocol::types::units;
use highwater_protocol::{clock, types::Position};
use snapshots::{Freshness, Snapshots};
use std::{sync::Arc, time::Duration};
use tokio::sync::oneshot;

const PER_PAGE_DEFAULT: u32 = 50;
const PER_PAGE_MAX: u32 = 500;
/// The longest wait of a long poll.
const WAIT_MS_MAX: u64 = 30_000;
/// The timeout for a detail that a view can do without, such as the lag of a partition that has no leader.
const DETAIL_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for a detail that every node is asked for, which delays each view while a node hangs.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of a list's items whose details are requested at the same time.
const CONCURRENT_DETAILS: usize = 50;
/// The time for which a produced record is retried.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// The operations of one caller. Clones share the client.
#[derive(Clone)]
pub(crate) struct Operations {
    client: Client,
    admin: Admin,
    producer: Producer,
    env: Env,
    recorder: Arc<Recorder>,
    snapshots: Arc<Snapshots>,
    freshness: Freshness,
    /// Present only in `highwater dev`.
    pub(super) demo: Option<Arc<Demo>>,
}

impl Operations {
    pub(super) fn new(client: Client, env: Env, recorder: Arc<Recorder>) -> Self {
        let producer = client.producer().delivery_timeout(DELIVERY_TIMEOUT).build();
        let freshness = Freshness { arrived_at: clock::now(), is_live_update: false };
        Self {
            admin: client.admin(),
            client,
            producer,
            env,
            recorder,
            snapshots: Arc::default(),
            freshness,
            demo: None,
        }
    }

    /// Returns the operations for a request that has just arrived.
    pub(super) fn for_request(self, is_live_update: bool) -> Self {
        Self { freshness: Freshness { arrived_at: clock::now(), is_live_update }, ..self }
    }

    /// Runs `work` to its end, even if the request is abandoned.
    fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> BoxFuture<'static, Result<T>> {
        let (sender, receiver) = oneshot::channel();
        self.env.spawn(async move { drop(sender.send(work.await)) });

        let closing = |_| {
            Error::new(StatusCode::SERVICE_UNAVAILABLE, "unavailable", "the console is closing", "use another node")
        };
        receiver.map(move |result| result.map_err(closing)).boxed()
    }
}

/// Returns one page of `items`. A page beyond the last is the last.
fn paginate<T>(items: Vec<T>, page: Option<u32>, per_page: Option<u32>) -> Result<(Vec<T>, Paging)> {
    let per_page = bounded("per_page", per_page.unwrap_or(PER_PAGE_DEFAULT), 1, PER_PAGE_MAX)?;
    let pages = u32::try_from(items.len().div_ceil(per_page as usize)).unwrap_or(u32::MAX).max(1);
    let page = bounded("page", page.unwrap_or(1), 1, u32::MAX)?.min(pages);

    let paging = Paging { page, pages, per_page, total: items.len() as u64 };
    Ok((items.into_iter().skip((page as usize - 1) * per_page as usize).take(per_page as usize).collect(), paging))
}

/// Returns a test for names that contain `search`, in any case.
fn matcher(search: Option<&str>) -> impl Fn(&str) -> bool + use<> {
    let search = search.unwrap_or_default().trim().to_lowercase();
    move |name| search.is_empty() || name.to_lowercase().contains(&search)
}

impl ListQuery {
    /// Returns the requested page of the matching items, sorted by their names.
    fn select<T>(&self, items: impl IntoIterator<Item = T>, name: impl Fn(&T) -> String) -> Result<(Vec<T>, Paging)> {
        let matches = matcher(self.search.as_deref());
        let mut named: Vec<_> = items.into_iter().map(|item| (name(&item), item)).filter(|it| matches(&it.0)).collect();
        named.sort_by(|a, b| a.0.cmp(&b.0));

        let (page, paging) = paginate(named, self.page, self.per_page)?;
        Ok((page.into_iter().map(|(_, item)| item).collect(), paging))
    }
}

/// Runs the requests for the details of a list's items, and returns their results in order.
async fn fetch_details<F: Future>(requests: Vec<F>) -> Vec<F::Output> {
    stream::iter(requests).buffered(CONCURRENT_DETAILS).collect().await
}

/// Waits for a detail of the cluster; `problem` says why it may take too long.
async fn await_detail<T, E: Into<Error>>(
    request: impl Future<Output = Result<T, E>>,
    problem: impl FnOnce() -> String,
) -> Result<T> {
    let result = tokio::time::timeout(DETAIL_TIMEOUT, request).await.map_err(|_| Error::unavailable(problem()))?;
    result.map_err(Into::into)
}

fn bounded<T: PartialOrd + std::fmt::Display>(name: &str, value: T, min: T, max: T) -> Result<T> {
    if value < min || value > max {
        return Err(Error::invalid(format!("invalid {name}: {value}"), format!("use a value from {min} to {max}")));
    }
    Ok(value)
}

fn wait_time(wait_ms: Option<u64>) -> Result<Duration> {
    Ok(Duration::from_millis(bounded("wait_ms", wait_ms.unwrap_or(0), 0, WAIT_MS_MAX)?))
}

/// Checks that a destructive request repeats the name of what it destroys.
pub(super) fn check_confirmed(confirm: Option<&str>, name: &str) -> Result<()> {
    if confirm == Some(name) {
        return Ok(());
    }
    let advice = format!("to go ahead, confirm with {name:?}");
    Err(Error::new(StatusCode::BAD_REQUEST, "not_confirmed", "this action cannot be undone", advice))
}

/// As in all releases of the API, a number after `@` is in milliseconds, however small it is.
fn parse_position(name: &str, text: &str, now_ms: u64) -> Result<Position> {
    let position = text.parse().or_else(|_| units::parse_position(text, now_ms.cast_signed()));
    position.map_err(|expected| {
        Error::invalid(format!("invalid {name}: {:?}", shorten(text)), format!("use {}", expected.0))
    })
}
