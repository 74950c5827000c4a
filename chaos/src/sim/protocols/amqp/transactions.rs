//! Transacted JMS sessions in the transaction workload: a producer of inputs and jobs, and consumers that acknowledge
//! jobs and send their results, beside the native workers.

use super::{RECEIVE_WAIT, connect, connect_consumer, has_misfortune};
use crate::{
    history::{EventKind, TransactionEvent, TransactionTopic},
    jobs::by_chance,
    sim::{protocols::pause, world::World},
};
use highwater::testing::{AmqpDelivery, AmqpMessage, AmqpSession};
use highwater_harness::transactions::{self, format_ids, name_of, parse_ids};
use std::{cell::Cell, time::Duration};
use tokio::time::{Instant, sleep_until, timeout};

/// Ids in the history of the clients.
const PRODUCER_ID: u32 = 92;
const CONSUMER_IDS: [u32; 2] = [93, 94];
/// The id of the first record, above those of the native clients.
const FIRST_RECORD_ID: u64 = 1 << 40;

const CREDIT: u32 = 8;
/// Number of distinct message groups.
const GROUP_COUNT: u64 = 7;
/// Chances, as one in this many.
const DRAIN_ONE_IN: u64 = 4;
const ROLLBACK_ONE_IN: u64 = 6;
const CRASH_ONE_IN: u64 = 30;
/// The latest time of a crash after the start of a transaction, in microseconds.
const CRASH_DELAY_US_MAX: u64 = 30_000;
/// Time for which a node may go on with the commit of a lost connection.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(15);

/// Coverage point: a transacted session has committed acknowledgements together with sends.
const RESULTS_COMMITTED: &str = "results sent by a JMS commit";

/// Runs the transaction workload with these sessions.
pub(in crate::sim) async fn run(world: &World) {
    let sessions = Sessions { world, next_id: Cell::new(FIRST_RECORD_ID) };
    tokio::select! {
        biased;
        () = transactions::run(world, sessions.produce()) => {}
        _ = futures_util::future::join_all(CONSUMER_IDS.map(|process| sessions.consume(process))) => {}
    }
}

struct Sessions<'a> {
    world: &'a World,
    next_id: Cell<u64>,
}

impl Sessions<'_> {
    /// Sends until the faults stop, and returns when none of its transactions can start to write any more.
    async fn produce(&self) {
        let world = self.world;
        let topic = || if by_chance(&world.env, 2) { TransactionTopic::Input } else { TransactionTopic::Jobs };
        let mut decided_at = Instant::now();

        while !world.faults_stopped() {
            let Some(session) = connect(world, PRODUCER_ID).await else { continue };
            while !world.faults_stopped() {
                let outputs = (0..=world.env.random_below(5)).map(|_| (topic(), None)).collect();
                if self.transact(PRODUCER_ID, &session, &[], outputs).await.is_none() {
                    decided_at = Instant::now() + COMMIT_TIMEOUT;
                    break;
                }
                pause(world).await;
            }
        }
        sleep_until(decided_at).await;
    }

    /// Turns jobs into results, forever.
    async fn consume(&self, process: u32) {
        let queue = name_of(TransactionTopic::Jobs);
        loop {
            if let Some(session) = connect_consumer(self.world, process, &queue, None).await {
                while self.process_batch(process, &session).await.is_some() {}
            }
        }
    }

    /// Returns `None` if the session is lost.
    async fn process_batch(&self, process: u32, session: &AmqpSession) -> Option<()> {
        let jobs = match by_chance(&self.world.env, DRAIN_ONE_IN) {
            true => session.drain(CREDIT).await.ok()?,
            false => session.receive(CREDIT, RECEIVE_WAIT).await.ok()?,
        };
        if jobs.is_empty() {
            return Some(());
        }

        let mut outputs = Vec::new();
        for (id, _) in jobs.iter().map(|job| parse_ids(job.body())) {
            self.record(process, TransactionEvent::Received { id });
            outputs.push((TransactionTopic::Results, Some(id)));
        }
        if self.transact(process, session, &jobs, outputs).await? {
            self.world.coverage.borrow_mut().count_point(RESULTS_COMMITTED, 1);
        }
        Some(())
    }

    /// Acknowledges jobs, and sends records with these topics and sources. Returns whether the transaction was
    /// committed, or `None` if the session is lost and the outcome is unknown.
    async fn transact(
        &self,
        process: u32,
        session: &AmqpSession,
        jobs: &[AmqpDelivery],
        outputs: Vec<(TransactionTopic, Option<u64>)>,
    ) -> Option<bool> {
        let world = self.world;
        let records = outputs.len() as u64;
        let first = self.next_id.replace(self.next_id.get() + records);
        self.record(process, TransactionEvent::Began { first, records });

        let sends = (first..).zip(outputs).map(|(id, (topic, source))| AmqpMessage {
            to: name_of(topic),
            group: (id % GROUP_COUNT).to_string(),
            body: format_ids(id, source).into(),
        });
        let ending = session.transact(jobs, sends.collect(), !has_misfortune(world, ROLLBACK_ONE_IN));
        let is_committed = if has_misfortune(world, CRASH_ONE_IN) {
            timeout(Duration::from_micros(world.env.random_below(CRASH_DELAY_US_MAX)), ending).await.ok()?.ok()?
        } else {
            ending.await.ok()?
        };

        self.record(process, TransactionEvent::Ended { first, is_committed });
        Some(is_committed)
    }

    fn record(&self, process: u32, event: TransactionEvent) {
        self.world.record(process, EventKind::Transaction(event));
    }
}
