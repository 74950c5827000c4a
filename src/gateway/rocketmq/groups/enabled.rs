//! A connection's cache of the setting `consumeEnable`, with which an operator pauses a consumer group.

use crate::rocketmq::Context;
use futures_util::future::{BoxFuture, FutureExt as _, Shared};
use highwater_protocol::{clock, types::GroupName};
use parking_lot::Mutex;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::{Instant, timeout};

/// Age at which a setting is read again.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// Longest wait for the coordinator. After it the last known value applies, so that consumers do not depend on it.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);
/// Age at which a setting that was not read again is forgotten.
const UNUSED_TIME: Duration = Duration::from_secs(180);

/// The latest lookup of each consumer group's setting. Concurrent requests share it.
#[derive(Default)]
pub(in crate::rocketmq) struct EnabledGroups(Mutex<BTreeMap<GroupName, Lookup>>);

struct Lookup {
    started: Instant,
    is_enabled: Shared<BoxFuture<'static, bool>>,
}

impl EnabledGroups {
    /// Whether a consumer group may receive messages.
    pub(in crate::rocketmq) async fn contains(&self, context: &Context, group: &GroupName) -> bool {
        self.lookup(context, group).await
    }

    pub(in crate::rocketmq) fn forget_unused(&self) {
        let now = clock::now();
        self.0.lock().retain(|_, lookup| now < lookup.started + UNUSED_TIME);
    }

    fn lookup(&self, context: &Context, group: &GroupName) -> Shared<BoxFuture<'static, bool>> {
        let now = clock::now();
        let mut lookups = self.0.lock();
        let was_enabled = match lookups.get(group) {
            Some(lookup) if now < lookup.started + REFRESH_INTERVAL => return lookup.is_enabled.clone(),
            Some(lookup) => lookup.is_enabled.peek().copied().unwrap_or(true),
            None => true,
        };

        let context = context.clone();
        let name = group.clone();
        let read = async move {
            let settings = timeout(LOOKUP_TIMEOUT, super::settings(&context, &name)).await;
            settings.ok().and_then(Result::ok).map_or(was_enabled, |settings| settings.is_enabled)
        };
        let is_enabled = read.boxed().shared();
        lookups.insert(group.clone(), Lookup { started: now, is_enabled: is_enabled.clone() });
        is_enabled
    }
}
