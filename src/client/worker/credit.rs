//! Credit of a work queue's worker: the number of records and bytes that it may hold at a time. The acquirer (the task
//! that leases records from brokers) requests no more than the free credit. Each job (a leased record) holds its share
//! until the broker has its outcome.

use highwater_util::Bug;
use tokio::sync::watch;

/// Amount of credit: a number of records and a number of bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CreditAmount {
    pub(super) records: usize,
    pub(super) bytes: usize,
}

/// Credit of one worker. Only its acquirer takes from it, one request at a time, so free credit stays free until the
/// response arrives.
pub(super) struct WorkerCredit {
    pub(super) limit: CreditAmount,
    used: watch::Sender<CreditAmount>,
}

/// Credit that one job holds; dropping the permit frees that credit.
pub(super) struct CreditPermit {
    used: watch::Sender<CreditAmount>,
    amount: CreditAmount,
}

impl WorkerCredit {
    pub(super) fn new(limit: CreditAmount) -> Self {
        Self { limit, used: watch::Sender::default() }
    }

    /// Waits until credit for at least one record and one byte is free, and returns all free credit.
    pub(super) async fn wait_available(&self) -> CreditAmount {
        let CreditAmount { records, bytes } = self.limit;
        let mut used = self.used.subscribe();
        let used = used.wait_for(|used| used.records < records && used.bytes < bytes).await;
        let used = *used.expect("`self` should keep the sender alive");
        CreditAmount { records: records - used.records, bytes: bytes - used.bytes }
    }

    /// Takes the credit for one record of `bytes` bytes that has arrived.
    pub(super) fn acquire(&self, bytes: usize) -> CreditPermit {
        let amount = CreditAmount { records: usize::from(!Bug::JobsTakeNoCredit.is_injected()), bytes };
        self.used.send_modify(|used| {
            *used = CreditAmount { records: used.records + amount.records, bytes: used.bytes + bytes }
        });
        CreditPermit { used: self.used.clone(), amount }
    }
}

impl Drop for CreditPermit {
    fn drop(&mut self) {
        let CreditAmount { records, bytes } = self.amount;
        self.used
            .send_modify(|used| *used = CreditAmount { records: used.records - records, bytes: used.bytes - bytes });
    }
}
