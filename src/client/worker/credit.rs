//! Credit of a work queue's worker: the number of records and bytes that it may hold at a time, of which one record may
//! be a suspect (a record whose previous worker was lost). The acquirer requests no more than the free credit. Each job
//! holds its share until the broker has its outcome.

use highwater_util::Bug;
use tokio::sync::watch;

/// Amount of credit: a number of records and a number of bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CreditAmount {
    pub(super) records: usize,
    pub(super) bytes: usize,
}

/// What one job holds, or all jobs together.
#[derive(Clone, Copy, Default)]
struct Usage {
    records: usize,
    bytes: usize,
    suspects: usize,
}

/// Credit of one worker. Only its acquirer takes from it, one request at a time, so free credit stays free until the
/// response arrives.
pub(super) struct WorkerCredit {
    pub(super) limit: CreditAmount,
    used: watch::Sender<Usage>,
}

/// Credit that one job holds; dropping the permit frees that credit.
pub(super) struct CreditPermit {
    used: watch::Sender<Usage>,
    share: Usage,
}

impl WorkerCredit {
    pub(super) fn new(limit: CreditAmount) -> Self {
        Self { limit, used: watch::Sender::default() }
    }

    async fn wait_for(&self, condition: impl FnMut(&Usage) -> bool) -> Usage {
        let mut used = self.used.subscribe();
        *used.wait_for(condition).await.expect("`self` should keep the sender alive")
    }

    /// Waits until credit for at least one record and one byte is free, and returns all free credit.
    pub(super) async fn wait_available(&self) -> CreditAmount {
        let CreditAmount { records, bytes } = self.limit;
        let used = self.wait_for(|used| used.records < records && used.bytes < bytes).await;
        CreditAmount { records: records - used.records, bytes: bytes - used.bytes }
    }

    pub(super) async fn wait_until_at_most_one_record(&self) {
        self.wait_for(|used| used.records <= 1).await;
    }

    pub(super) async fn wait_until_no_suspect(&self) {
        self.wait_for(|used| used.suspects == 0).await;
    }

    pub(super) fn record_count(&self) -> usize {
        self.used.borrow().records
    }

    pub(super) fn holds_suspect(&self) -> bool {
        self.used.borrow().suspects > 0
    }

    /// Takes the credit for one record of `bytes` bytes that has arrived.
    pub(super) fn acquire(&self, bytes: usize, is_suspect: bool) -> CreditPermit {
        let records = usize::from(!Bug::JobsTakeNoCredit.is_injected());
        let share = Usage { records, bytes, suspects: usize::from(is_suspect) };
        self.used.send_modify(|used| {
            used.records += share.records;
            used.bytes += share.bytes;
            used.suspects += share.suspects;
        });
        CreditPermit { used: self.used.clone(), share }
    }
}

impl CreditPermit {
    pub(super) fn bytes(&self) -> usize {
        self.share.bytes
    }

    /// Moves the credit to a new permit, and leaves this one empty.
    pub(super) fn take(&mut self) -> Self {
        Self { used: self.used.clone(), share: std::mem::take(&mut self.share) }
    }
}

impl Drop for CreditPermit {
    fn drop(&mut self) {
        self.used.send_modify(|used| {
            used.records -= self.share.records;
            used.bytes -= self.share.bytes;
            used.suspects -= self.share.suspects;
        });
    }
}
