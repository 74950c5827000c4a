//! Recovery from damage ([`segment_repair`]), and after lost records or a lost majority (`highwater repair`).
//!
//! ```text
//!  any node ─▶ the node with the most recent controller log ─▶ survey of all nodes ─▶ plan ─▶ Recover command
//!
//!  Recover ─┬─ the controller has a majority: proposed like any command
//!           └─ it has none: written into the survivor's log, together with a membership of one voter
//! ```
//! Everything else follows from the metadata, on each node ([`follow`]), so a repair either happens completely or not
//! at all, wherever it is interrupted.
//!
//! **Invariant:** nothing here starts without a [`Repair`](api::Repair) request that names the current plan.

mod archived_batches;
#[cfg(feature = "archive")]
mod bucket;
pub(crate) mod entries_service;
mod follow;
mod lost_ids;
mod lost_records;
mod outcomes;
mod peer_copies;
mod plan;
mod replay;
pub(crate) mod rollback_detection;
mod segment_repair;
pub(crate) mod set_aside;
mod substitutes;
mod survey;

pub(super) use follow::check_not_fenced;
pub(super) use outcomes::KnownCommits;

use super::startup::Startup;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use highwater_broker::{
    controller::{
        COMMAND_TIMEOUT, CONTROLLER_GROUP,
        machine::{Command, Metadata, RaiseFeatureLevel, Recover},
    },
    peer::{
        ServiceHandler,
        recovery::{Request, request_repair},
    },
    runtime::Service,
};
use highwater_protocol::{
    api::{self, Code, ErrorCode, LOST_RECORDS_SINCE, LostRecords, REPAIR_SINCE, Refused, RepairPlan},
    limits,
    types::{NodeId, decode, encode},
};
use highwater_raft::log::PeerCopies;
use peer_copies::PeerReader;
use plan::Plan;
use std::{rc::Rc, sync::Arc, time::Duration};
use tokio::sync::{Mutex, mpsc, oneshot};

/// Number of requests that a node serves at a time, and that may wait.
const CONCURRENT_REQUESTS_MAX: usize = 64;
/// Number of times that an operator's request is passed on to a node with a more recent controller log.
const FORWARDS_MAX: u8 = 2;
/// Time for a node to write its segments again without the lost entries. It goes on after that.
const DROP_TIMEOUT: Duration = Duration::from_secs(12);

/// The requests that wait for [`spawn`].
pub(super) struct Inbox(mpsc::Receiver<(Bytes, oneshot::Sender<Bytes>)>);

/// Returns the handler of `Service::Recovery`, and the inbox that it fills.
pub(super) fn service() -> (ServiceHandler, Inbox) {
    let (requests, inbox) = mpsc::channel(CONCURRENT_REQUESTS_MAX);
    let handler: ServiceHandler = Arc::new(move |request| {
        let requests = requests.clone();
        Box::pin(async move {
            let (reply, response) = oneshot::channel();
            let _ = requests.send((request, reply)).await;
            response.await.unwrap_or_default()
        })
    });
    (handler, Inbox(inbox))
}

/// Starts the tasks of recovery. They run from the node's start, since without a majority it never begins to serve.
pub(super) fn spawn(startup: &Startup, inbox: Inbox) {
    let node = startup.clone();
    startup.spawn_restarting("recovery follower", move || follow::run(node.clone()));
    let node = startup.clone();
    startup.spawn_restarting("set-aside data", move || set_aside::run(node.clone()));

    let (manager, directory) = (startup.manager.clone(), startup.directory.clone());
    let peers =
        Arc::new(PeerReader { controller: startup.controller.clone(), peer_client: startup.peer_client.clone() });
    directory.set_peer_copies(&(peers.clone() as Arc<dyn PeerCopies>));
    startup.spawn_restarting("segment repair", move || {
        segment_repair::run(manager.clone(), directory.clone(), peers.clone())
    });

    let node = startup.clone();
    let inbox = Rc::new(Mutex::new(inbox));
    startup.spawn_restarting("recovery server", move || serve(node.clone(), inbox.clone()));
}

async fn serve(node: Startup, inbox: Rc<Mutex<Inbox>>) {
    let mut inbox = inbox.lock().await;
    let requests = stream::poll_fn(|context| inbox.0.poll_recv(context));
    let respond = async |(request, reply): (Bytes, oneshot::Sender<Bytes>)| {
        let _ = reply.send(match decode(&request) {
            Ok(Request::Fenced) => encode(&follow::fenced_directories(&node.directory)),
            Ok(Request::Survey) => encode(&survey::local_report(&node).await),
            Ok(Request::EndOffsets(groups)) => encode(&survey::local_end_offsets(&node, &groups).await),
            Ok(Request::Outcome(ticket)) => encode(&outcomes::find_local(&node, &ticket).await),
            Ok(Request::Repair(confirmation, forwards)) => encode(&repair(&node, confirmation, forwards).await),
            Ok(Request::DropEntries(group, ranges)) => {
                encode(&lost_records::drop_entries(&node, group, &ranges).await.map_err(|error| error.to_string()))
            }
            Ok(Request::ForgetIds(group, offsets)) => encode(&lost_ids::forget_local(&node, group, offsets).await),
            Ok(Request::FinishTransactions) => {
                outcomes::finish_local(&node).await;
                Bytes::new()
            }
            Ok(Request::PurgeSetAside) => {
                let _guard = node.manager.lock_changes().await;
                encode(&set_aside::purge(&node).await.map_err(|error| error.to_string()))
            }
            Ok(Request::PurgeForgotten) => {
                encode(&Box::pin(follow::purge_forgotten(&node)).await.map_err(|error| error.to_string()))
            }
            #[cfg(feature = "archive")]
            Ok(request) => Box::pin(bucket::respond(&node, request)).await,
            _ => Bytes::new(),
        });
    };
    requests.for_each_concurrent(CONCURRENT_REQUESTS_MAX, respond).await;
}

/// Makes the plan, and carries it out if `confirmation` names it.
async fn repair(node: &Startup, confirmation: Option<api::Repair>, forwards: u8) -> Result<RepairPlan, Refused> {
    let metadata = survey::latest_metadata(node).await?;
    if metadata.version > node.controller.metadata().version {
        // A node that has restarted without a majority has applied too little to know all its peers.
        node.set_peers(&metadata);
    }
    let reports = survey::collect_reports(node, &metadata).await?;

    let this_node = node.controller.node();
    let controllers = plan::survivors(&reports, CONTROLLER_GROUP, |_| true);
    let (best_node, best) = *controllers.first().ok_or_else(no_metadata_error)?;
    let is_best = controllers.iter().any(|(host, replica)| *host == this_node && replica.last == best.last);
    if !is_best && forwards < FORWARDS_MAX {
        return request_repair(&*node.peer_client, best_node, confirmation, forwards + 1).await;
    }
    if metadata.cluster_id.is_none() {
        return Err(no_metadata_error());
    }

    let plan = Plan::new(&metadata, &reports);
    if let Some(host) = plan.controller_node().filter(|host| *host != this_node) {
        return match forwards <= FORWARDS_MAX {
            true => request_repair(&*node.peer_client, host, confirmation, FORWARDS_MAX + 1).await,
            false => Err(Refused::new(Code::NotReady, "the nodes disagree about which are reachable; try again")),
        };
    }

    let mut description = plan.describe(&metadata, &reports);
    #[cfg(feature = "archive")]
    bucket::add_lost_objects(node, &reports, &mut description).await;
    let has_empty_groups = description.groups.iter().any(|group| group.survivors.is_empty());
    match confirmation {
        None => {
            survey::add_end_offsets(node, &mut description).await;
            #[cfg(feature = "archive")]
            bucket::add_archived_records(node, &metadata, &mut description).await;
        }
        Some(api::Repair { plan: id, allow_empty }) if id == description.id && !description.is_empty() => {
            #[cfg(feature = "archive")]
            bucket::skip_lost_objects(node, &reports, &description.lost_objects).await?;
            outcomes::finish_before(node, &description).await;
            drop_lost_records(node, &metadata, &description.lost_records).await?;
            let recover = plan.to_command(id, allow_empty);
            if !recover.restarts.is_empty()
                || (description.lost_records.is_empty() && description.lost_objects.is_empty())
            {
                execute(node, recover).await?;
            }
            if !description.lost_records.is_empty() && node.controller.feature_level() < LOST_RECORDS_SINCE {
                // Older releases cannot read the placeholders.
                let raise = Command::RaiseFeatureLevel(RaiseFeatureLevel { level: LOST_RECORDS_SINCE });
                node.controller.execute(raise, DROP_TIMEOUT).await.map_err(|error| error.to_api_error())?;
            }
            lost_ids::forget_all(node, &metadata, &description.lost_records).await;
        }
        // A repeated request finds its work done, unless it also asks for the groups that the first one skipped.
        Some(api::Repair { plan: id, allow_empty })
            if !(allow_empty && has_empty_groups)
                && survey::latest_metadata(node).await?.recoveries.plan == Some(id) => {}
        Some(api::Repair { plan: id, .. }) => {
            let message = match description.is_empty() {
                true => "all Raft groups have a reachable majority; there is nothing to repair".into(),
                false => format!(
                    "plan {id:08x} is not the current plan, or has been carried out in part; run `highwater repair` to see \
                     what remains"
                ),
            };
            return Err(Refused::with_error_code(ErrorCode::PLAN_OUTDATED, message));
        }
    }
    Ok(description)
}

/// Has the planned replicas replace their lost entries by placeholders.
async fn drop_lost_records(node: &Startup, metadata: &Metadata, planned: &[LostRecords]) -> Result<(), Refused> {
    let health = node.controller.replica_health();
    let is_older = |peer: &&NodeId| health.feature_level_of(**peer).is_some_and(|level| level < LOST_RECORDS_SINCE);
    if let Some(older) = metadata.nodes.keys().find(is_older).filter(|_| !planned.is_empty()) {
        return Err(Refused::new(
            Code::Unsupported,
            format!("node {older} cannot skip lost records; upgrade it first"),
        ));
    }

    let drop_entries = |(host, group, ranges)| async move {
        let request = encode(&Request::DropEntries(group, ranges));
        let response = node.peer_client.send_request(host, Service::Recovery, request, DROP_TIMEOUT).await;
        let result = response.map_err(|error| error.to_string()).and_then(|response| {
            decode::<Result<(), String>>(&response).unwrap_or_else(|_| Err("the node is shutting down".into()))
        });
        result.map_err(|reason| {
            let name = node.manager.name_of(group);
            Refused::new(
                Code::NotReady,
                format!("failed to drop the lost records of {name} on node {host}: {reason}; try again"),
            )
        })
    };
    futures_util::future::try_join_all(lost_records::by_replica(planned).map(drop_entries)).await.map(drop)
}

/// Gets the command into the controller's log, and waits until this node has applied it.
async fn execute(node: &Startup, recover: Recover) -> Result<(), Refused> {
    if recover.restarts.is_empty() {
        let message = "no replica of these Raft groups survives; add --allow-empty to continue without their data";
        return Err(Refused::with_error_code(ErrorCode::CHANGE_REFUSED, message));
    }
    if let Some(restart) = recover.restarts.iter().find(|restart| restart.term > limits::TERM_MAX) {
        let message =
            format!("{} has been repaired too often: it has no terms left", node.manager.name_of(restart.group));
        return Err(Refused::with_error_code(ErrorCode::CHANGE_REFUSED, message));
    }

    let plan = recover.plan;
    tracing::warn!(plan = format!("{plan:08x}"), raft_groups = recover.restarts.len(), "repair confirmed");

    // Lost nodes cannot report their release. All others have, by responding to the survey.
    let raise = Command::RaiseFeatureLevel(RaiseFeatureLevel { level: REPAIR_SINCE });
    let controller_restart = recover.restarts.iter().find(|restart| restart.group == CONTROLLER_GROUP).copied();
    let commands = [raise, Command::Recover(recover)];
    if let Some(restart) = controller_restart {
        let commands = commands.map(|command| command.encode());
        let proposal = highwater_raft::machine::encode(restart.term, 1, node.env.now_ms(), &commands);
        let _guard = node.manager.lock_changes().await;
        follow::restart_replica(node, restart, Some(proposal)).await.map_err(|error| {
            Refused::new(Code::NotReady, format!("failed to restart the controller: {error}; try again"))
        })?;
    } else {
        for command in commands {
            node.controller.execute(command, COMMAND_TIMEOUT).await.map_err(|error| error.to_api_error())?;
        }
    }

    let mut versions = node.controller.watch_metadata_version();
    let applied = versions.wait_for(|_| node.controller.metadata().recoveries.plan == Some(plan));
    match node.controller.delays().timeout(COMMAND_TIMEOUT, applied).await {
        Ok(_) => Ok(()),
        Err(_) => Err(Refused::new(Code::NotReady, "the repair is not applied yet; try again")),
    }
}

fn no_metadata_error() -> Refused {
    let message = "no reachable node has an intact replica of the controller, so the cluster's metadata is lost; start \
                   a node that has its data directory, or create a new cluster and restore its topics from backups";
    Refused::with_error_code(ErrorCode::CHANGE_REFUSED, message)
}
