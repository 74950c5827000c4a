//! Locks a node's data directory. A node that was dropped releases it, and its ports, only when its threads have ended,
//! so the next node of this process waits for that.

use crate::{Node, NodeState};
use futures_util::FutureExt as _;
use highwater_broker::{config, runtime::Arbiters};
use highwater_protocol::clock;
use highwater_raft::disk::RealDisk;
use parking_lot::Mutex;
use std::{
    io,
    net::UdpSocket,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::sleep;

/// Longest wait for a node that is still running. Handlers that own a client keep it alive until they return.
const RUNNING_TIMEOUT: Duration = Duration::from_secs(3);
/// Longest wait for a node that is stopping, which may be in the middle of a slow sync.
const STOPPING_TIMEOUT: Duration = Duration::from_secs(60);
/// Time in which the clients of a dropped node may finish their work.
const DROPPED_CLIENTS_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// The last node of this process that has locked each directory.
static HOLDERS: Mutex<Vec<Holder>> = Mutex::new(Vec::new());

enum Locking {
    Locked(Arc<RealDisk>),
    HeldBy(Holder),
}

#[derive(Clone)]
struct Holder {
    directory: PathBuf,
    disk: Weak<RealDisk>,
    arbiters: Arbiters,
    node: Weak<NodeState>,
}

impl Holder {
    fn has_ended(&self) -> bool {
        self.disk.strong_count() == 0 && self.arbiters.exited().now_or_never().is_some()
    }
}

/// Locks the directory for the node that runs on `arbiters`.
pub(crate) async fn lock(directory: &Path, arbiters: &Arbiters) -> io::Result<Arc<RealDisk>> {
    let started = clock::now();
    loop {
        let previous = match try_lock(directory, arbiters)? {
            Locking::Locked(disk) => return Ok(disk),
            Locking::HeldBy(previous) => previous,
        };

        while !previous.has_ended() && HOLDERS.lock().iter().any(|holder| holder.disk.ptr_eq(&previous.disk)) {
            if let Some(node) =
                previous.node.upgrade().map(Node).filter(|node| node.is_dropped() && !previous.arbiters.is_stopped())
            {
                stop_dropped_node(node).await;
            }
            if started.elapsed() >= if previous.arbiters.is_stopped() { STOPPING_TIMEOUT } else { RUNNING_TIMEOUT } {
                return Err(in_use_error(directory));
            }
            sleep(RETRY_DELAY).await;
        }

        // The last reference is gone a moment before the lock file is closed.
        sleep(RETRY_DELAY).await;
        forget(&previous.disk);
    }
}

/// Stops a node that only the unfinished work of its dropped clients keeps alive, as during an outage.
async fn stop_dropped_node(node: Node) {
    tracing::info!("stopping a dropped node, to open its directory again");
    if let Err(error) = highwater_client::shut_down_all(node.0.clients.open_clients(), DROPPED_CLIENTS_TIMEOUT).await {
        tracing::warn!(%error, "the clients of a dropped node left work unfinished");
    }
    let _ = node.stop().await;
}

/// Lets a later node find this one, which has started.
pub(crate) fn register(node: &Node) {
    let disk = node.0.locked_disk.as_ref().map(Arc::downgrade).unwrap_or_default();
    if let Some(holder) = HOLDERS.lock().iter_mut().find(|holder| holder.disk.ptr_eq(&disk)) {
        holder.node = Arc::downgrade(&node.0);
    }
}

/// Waits while only the control port is in use. A dropped node keeps it for up to a second, to notify its peers.
pub(crate) async fn wait_for_control_port(config: &config::Node) {
    let started = clock::now();
    let is_in_use = |address| UdpSocket::bind(address).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse);
    while is_in_use(config.control_bind) && !is_in_use(config.peer_bind) && started.elapsed() < RUNNING_TIMEOUT {
        sleep(RETRY_DELAY).await;
    }
}

fn in_use_error(directory: &Path) -> io::Error {
    let message = format!(
        "{} is in use by another node of this process, which its clients, producers and consumers keep alive, \
         also in a handler; shut that node down",
        directory.display()
    );
    io::Error::new(io::ErrorKind::ResourceBusy, message)
}

/// Locks the directory, unless it has a holder in this process.
fn try_lock(directory: &Path, arbiters: &Arbiters) -> io::Result<Locking> {
    let mut holders = HOLDERS.lock();
    let existing = directory.canonicalize().ok();
    if let Some(previous) = holders.iter().find(|holder| Some(&holder.directory) == existing.as_ref()) {
        return Ok(Locking::HeldBy(previous.clone()));
    }

    let disk = Arc::new(RealDisk::new(directory)?);
    holders.retain(|holder| !holder.has_ended());
    holders.push(Holder {
        directory: directory.canonicalize()?,
        disk: Arc::downgrade(&disk),
        node: Weak::new(),
        arbiters: arbiters.clone(),
    });
    Ok(Locking::Locked(disk))
}

fn forget(disk: &Weak<RealDisk>) {
    HOLDERS.lock().retain(|holder| !holder.disk.ptr_eq(disk));
}

/// Releases the directory of a node that has stopped, although the program still has handles of it.
pub(crate) fn unlock(disk: &Arc<RealDisk>) -> io::Result<()> {
    disk.unlock()?;
    forget(&Arc::downgrade(disk));
    Ok(())
}
