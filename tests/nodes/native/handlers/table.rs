//! Every way of consuming, with every behaviour of a handler, on every runtime. Threads cannot block in virtual time,
//! so the node is real.
//!
//! Each case checks the same guarantees:
//! - every record is applied once and settled, in the order of its key;
//! - no two calls for one key overlap, the concurrency holds, and no call runs on the client's own thread;
//! - a misbehaving call costs at most one attempt of its own record, and none of another.

use super::{
    SECOND,
    observer::{Behaviour, KEYS, Observer},
    wait_until,
    ways::{LEASE, Way},
};
use futures_util::FutureExt as _;
use highwater::{
    Client, GroupName, NewQueue, NewTopic, Record, TopicName, client::Unfinished, node::Node, types::QueueMode,
};
use std::{panic::AssertUnwindSafe, sync::Arc, thread, time::Duration};
use tokio::runtime::Builder;

const RECORDS: u64 = 6;
const BACKLOG: u64 = 1_000;

#[derive(Clone, Copy, Debug)]
enum Runtime {
    CurrentThread,
    /// With one worker thread, so that a single handler blocks them all.
    MultiThread,
    Actix,
}

impl Runtime {
    fn block_on<T>(self, future: impl Future<Output = T>) -> T {
        match self {
            Self::CurrentThread => Builder::new_current_thread().enable_all().build().unwrap().block_on(future),
            Self::MultiThread => {
                Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap().block_on(future)
            }
            Self::Actix => actix_rt::System::new().block_on(future),
        }
    }
}

#[test]
fn every_way_of_consuming_keeps_the_same_guarantees_with_every_handler_on_every_runtime() {
    use Behaviour::*;
    let directory = tempfile::tempdir().unwrap();
    let node = &Runtime::CurrentThread.block_on(Node::open(directory.path())).unwrap();

    let mut failed = Vec::new();
    for behaviour in [Returns, Fails, Panics, Blocks, Hangs, NeverYields, IsCancelled] {
        let mut cases = Vec::new();
        for runtime in [Runtime::CurrentThread, Runtime::MultiThread, Runtime::Actix] {
            let row: Vec<_> = Way::all().map(|way| Case::new(runtime, way, behaviour)).collect();
            runtime.block_on(create_topic(&node.client(), &row));
            cases.extend(row);
        }

        thread::scope(|scope| {
            let mut threads = Vec::new();
            for case in &cases {
                let thread = thread::Builder::new().name(case.group.to_string());
                threads.push(thread.spawn_scoped(scope, || case.runtime.block_on(Box::pin(case.run(node)))).unwrap());
            }
            failed.extend(
                cases.iter().zip(threads).filter_map(|(case, run)| run.join().err().map(|_| case.group.clone())),
            );
        });
        println!("{behaviour:?}: {} cases", cases.len());
    }

    assert!(failed.is_empty(), "{failed:#?}");
    Runtime::CurrentThread.block_on(node.stop()).unwrap();
}

/// Creates the topic that these cases share, with its queues and records.
async fn create_topic(client: &Client, cases: &[Case]) {
    let Case { topic, behaviour, .. } = &cases[0];
    let mut new_topic = NewTopic::new(topic.clone()).partitions(1);
    for case in cases.iter().filter(|case| matches!(case.way, Way::Queue(_))) {
        // A second failure, or a first one where none may count, makes a dead letter.
        let attempts = if matches!(behaviour, Behaviour::Fails | Behaviour::Panics | Behaviour::Hangs) { 2 } else { 1 };
        let queue = NewQueue::new(case.group.clone(), []).mode(QueueMode::Keyed).attempts(attempts);
        let (name, value) = queue.lease(LEASE).backoff(Duration::from_millis(10)).setting();
        new_topic = new_topic.setting(name, value);
    }
    client.admin().create_topic(new_topic).await.unwrap();

    let producer = client.producer().build();
    for offset in 0..if *behaviour == Behaviour::NeverYields { BACKLOG } else { RECORDS } {
        drop(producer.send(Record::new(topic.clone(), "order").key((offset % KEYS).to_string())).await.unwrap());
    }
    producer.close().await.unwrap();
}

struct Case {
    runtime: Runtime,
    way: Way,
    behaviour: Behaviour,
    topic: TopicName,
    group: GroupName,
    observer: Arc<Observer>,
}

impl Case {
    fn new(runtime: Runtime, way: Way, behaviour: Behaviour) -> Self {
        let topic: TopicName = format!("{behaviour:?}.{runtime:?}").parse().unwrap();
        let group = format!("{topic}.{way:?}").replace(['(', ')'], "").parse().unwrap();
        Self { runtime, way, behaviour, topic, group, observer: Observer::new(way, behaviour) }
    }

    async fn run(&self, node: &Node) {
        // A listener has no time limit.
        if self.behaviour == Behaviour::IsCancelled || (self.behaviour, self.way) == (Behaviour::Hangs, Way::Listener) {
            self.cancel_by_shutdown(node.client()).await;
        }

        let client = node.client();
        tokio::select! {
            biased;
            () = self.observer.first_call.notified(), if self.behaviour == Behaviour::NeverYields => {}
            () = wait_until(async || self.observer.seen.lock().applied.len() as u64 >= RECORDS) => {}
            () = self.consume_and_restart(&client) => {}
        }
        client.shutdown_within(60 * SECOND).await.unwrap();
        self.check(self.count_settled(&node.client()).await);
    }

    async fn consume(&self, client: &Client) -> highwater::Result<()> {
        let has_limit =
            self.behaviour == Behaviour::Hangs || self.behaviour == Behaviour::Blocks && !self.way.ends_on_failure();
        let time_limit = if has_limit { 2 * SECOND } else { 300 * SECOND };
        self.way.consume(client, (self.topic.clone(), self.group.clone()), time_limit, self.observer.clone()).await
    }

    async fn consume_and_restart(&self, client: &Client) {
        let ended = AssertUnwindSafe(self.consume(client)).catch_unwind().await;
        let has_failed = matches!(self.behaviour, Behaviour::Fails | Behaviour::Panics);
        assert!(has_failed && self.way.ends_on_failure(), "the call ended: {ended:?}");
        panic!("the second call ended: {:?}", self.consume(client).await);
    }

    async fn cancel_by_shutdown(&self, client: Client) {
        let shutdown = async {
            self.observer.first_call.notified().await;
            client.shutdown_within(4 * SECOND).await
        };
        let error = tokio::join!(self.consume(&client), shutdown).1.unwrap_err();

        let Unfinished { cancelled, running, .. } = error.downcast_ref().unwrap();
        assert!(cancelled.union(running).map(|record| record.offset).eq([0]), "{error}");
        wait_until(async || self.observer.seen.lock().running.is_empty()).await;
    }

    async fn count_settled(&self, client: &Client) -> u64 {
        let (admin, topics) = (client.admin(), [self.topic.clone()]);
        match self.way {
            Way::Queue(_) => admin.describe_queue(&self.group, &topics, None).await.unwrap()[0].state.accepted,
            Way::Group(_) | Way::Listener => admin.committed(&self.group, &self.topic).await.unwrap()[&0],
        }
    }

    fn check(&self, settled: u64) {
        let seen = self.observer.seen.lock();
        assert!(seen.violations.is_empty() && seen.running.is_empty(), "{:?} {:?}", seen.violations, seen.running);
        assert_eq!(settled, seen.applied.len() as u64);
        assert!(settled < BACKLOG / 4, "the stop signal was seen after {settled} records");

        for key in 0..KEYS {
            let applied = seen.applied.iter().filter(|offset| *offset % KEYS == key);
            assert!(applied.zip(0..).all(|(offset, index)| *offset == key + index * KEYS), "{:?}", seen.applied);
        }

        let is_retried = !matches!(self.behaviour, Behaviour::Returns | Behaviour::Blocks | Behaviour::NeverYields);
        for (offset, attempts) in &seen.attempts {
            assert_eq!(attempts.len(), 1 + usize::from(is_retried && *offset == 0), "{:?}", seen.attempts);
        }
    }
}
