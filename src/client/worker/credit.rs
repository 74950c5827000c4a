//! Credit of a work queue's worker: the number of records and bytes that it may hold at a time. The acquirer (the task
//! that leases records from brokers) requests no more than the free credit. Each job (a leased record) holds its share
//! until the broker has its outcome.

use highwater_util::Bug;
use tokio::sync::watch;

/// Amount of credit: a number of records and a number of bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Room {
    pub(super) records: usize,
    pub(super) bytes: usize,
}

/// Credit of one worker. Only its acquirer takes from it, one request at a time, so free credit stays free until the
/// response arrives.
pub(super) struct Credit {
    pub(super) limit: Room,
    used: watch::Sender<Room>,
}

/// Credit that one job holds; dropping the permit frees that credit.
pub(super) struct Share {
    of: watch::Sender<Room>,
    room: Room,
}

impl Credit {
    pub(super) fn new(limit: Room) -> Self {
        Self { limit, used: watch::Sender::default() }
    }

    /// Waits until credit for at least one record and one byte is free, and returns all free credit.
    pub(super) async fn free(&self) -> Room {
        let Room { records, bytes } = self.limit;
        let mut used = self.used.subscribe();
        let used = used.wait_for(|used| used.records < records && used.bytes < bytes).await;
        let used = *used.expect("`self` should keep the sender alive");
        Room { records: records - used.records, bytes: bytes - used.bytes }
    }

    /// Takes the credit for one record of `bytes` bytes that has arrived.
    pub(super) fn take(&self, bytes: usize) -> Share {
        let room = Room { records: usize::from(!Bug::JobsTakeNoCredit.is_injected()), bytes };
        self.used.send_modify(|used| *used = Room { records: used.records + room.records, bytes: used.bytes + bytes });
        Share { of: self.used.clone(), room }
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let Room { records, bytes } = self.room;
        self.of.send_modify(|used| *used = Room { records: used.records - records, bytes: used.bytes - bytes });
    }
}
