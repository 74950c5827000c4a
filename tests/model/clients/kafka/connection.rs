//! Kafka connections, and the search for leaders and coordinators.

use crate::{
    spec::{
        NODES,
        access::User,
        logic::{Answer, Reason},
        record::Protocol,
    },
    testbed::{Testbed, identity},
};
use highwater_gateway::kafka::{in_process::exchange, wire::RequestResponsePair};
use std::{collections::BTreeMap, rc::Rc, time::Duration};
use tokio::{io::DuplexStream, time::sleep};

/// The error codes after which a client asks another node, or the same one again.
const RETRIABLE: [i16; 10] = [5, 6, 7, 14, 15, 16, 19, 41, 51, 88];
const ROUNDS_MAX: u32 = 100;

pub struct Connections {
    pub bed: Rc<Testbed>,
    pub streams: BTreeMap<(User, u32), DuplexStream>,
}

impl Connections {
    pub async fn call_node<R: RequestResponsePair>(&mut self, node: u32, version: i16, request: &R) -> R::Response {
        self.bed.note_request(Protocol::Kafka, R::API_KEY.value());
        let user = self.bed.user();
        loop {
            let connect = || self.bed.gateway(node).connect_kafka_as(identity(user));
            match exchange(self.streams.entry((user, node)).or_insert_with(connect), version, request).await {
                Ok(response) => return response,
                Err(_) => drop(self.streams.remove(&(user, node))),
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Sends a request to one node after the other, until one serves it.
    pub async fn call<R: RequestResponsePair + Clone>(
        &mut self,
        version: i16,
        request: R,
        code: impl Fn(&R::Response) -> i16,
    ) -> Answer<R::Response> {
        let split = |response| vec![((), code(&response), response)];
        self.gather(version, &[()], |_| request.clone(), split).await.remove(0)
    }

    /// Sends a request for several items, such as partitions, to one node after the other, until each has been served.
    /// `split` returns the items of a response with their error codes.
    pub async fn gather<R: RequestResponsePair, K: Clone + PartialEq, T>(
        &mut self,
        version: i16,
        keys: &[K],
        request: impl Fn(&[K]) -> R,
        split: impl Fn(R::Response) -> Vec<(K, i16, T)>,
    ) -> Vec<Answer<T>> {
        let mut answers: Vec<_> = keys.iter().map(|_| None).collect();
        let first = self.bed.call.get().node;
        for attempt in 0..ROUNDS_MAX * NODES {
            let open = keys.iter().zip(&answers).filter(|(_, answer)| answer.is_none());
            let open: Vec<_> = open.map(|(key, _)| key.clone()).collect();
            if open.is_empty() {
                break;
            }
            if attempt > 0 && attempt % NODES == 0 {
                sleep(Duration::from_millis(50)).await;
            }

            let response = self.call_node(1 + (first + attempt) % NODES, version, &request(&open)).await;
            for (key, code, value) in split(response).into_iter().filter(|(_, code, _)| !RETRIABLE.contains(code)) {
                let index = keys.iter().position(|own| *own == key).expect("a response has only requested items");
                answers[index] = Some(check(code).map(|()| value));
            }
        }
        answers
            .into_iter()
            .map(|it| it.unwrap_or_else(|| Err(Reason::Unexpected.because("no node serves it"))))
            .collect()
    }
}

pub fn check(code: i16) -> Answer {
    let reason = match code {
        0 => return Ok(()),
        1 => Reason::OutOfRange,
        3 | 69 | 91 | 100 => Reason::NotFound,
        6 => Reason::NotLeader,
        29..=31 | 53 => Reason::Denied,
        36 => Reason::Exists,
        10 | 32 | 37..=40 | 42 | 44 | 87 => Reason::Invalid,
        121 => Reason::Lost,
        _ => Reason::Unexpected,
    };
    Err(reason.because(format!("error code {code}")))
}

/// Builds a request's list of topics from its items, which `split` turns into a topic and the entry of a partition.
pub fn by_topic<K, P, T>(items: &[K], split: impl Fn(&K) -> (&str, P), topic: impl Fn(&str, Vec<P>) -> T) -> Vec<T> {
    let mut topics = BTreeMap::<_, Vec<_>>::new();
    items.iter().map(split).for_each(|(name, partition)| topics.entry(name).or_default().push(partition));
    topics.into_iter().map(|(name, partitions)| topic(name, partitions)).collect()
}
