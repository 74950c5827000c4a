//! Records with every kind of field, through each way of producing and each way of consuming.

use super::{TIMEOUT, TestCluster};
use actix::{Actor, Context, Handler, Message, ResponseFuture};
use bytes::Bytes;
use futures_util::{StreamExt, future::try_join_all};
use highwater_client::{
    Acked, Client, Delivery, Failure, NewQueue, NewTopic, Record, Reply, TraceContext,
    actors::{Publish, Publisher, Work},
    consumer::{Credit, Event},
};
use highwater_node::embed;
use highwater_protocol::{
    Result,
    batch::{Compression, RecordHeader},
    types::{GroupName, NodeId, Position, TopicName},
};
use std::{
    collections::BTreeMap,
    future::{pending, ready},
    time::{Duration, UNIX_EPOCH},
};
use tokio::{sync::mpsc, time::timeout};

const TOPIC: TopicName = TopicName::from_static("fields");
const PARTITIONS: u32 = 3;

#[derive(Clone, Copy, Debug)]
enum Producing {
    Send(Compression),
    ProducerPublish,
    ClientPublish,
    PublisherActor,
    PublisherInActor,
}

const PRODUCING: [Producing; 7] = [
    Producing::Send(Compression::None),
    Producing::Send(Compression::Lz4),
    Producing::Send(Compression::Zstd),
    Producing::ProducerPublish,
    Producing::ClientPublish,
    Producing::PublisherActor,
    Producing::PublisherInActor,
];

#[derive(Clone, Copy, Debug)]
enum Consuming {
    Poll,
    Stream,
    Listen,
    DeliveryActor,
    Subscribe,
    GroupBatch,
    GroupRecv,
    GroupEvent,
    GroupHandle,
    GroupServe,
    GroupActor,
    WorkerRun,
    WorkerJobs,
    WorkerServe,
    WorkerActor,
    WorkFor,
}

const STREAM_CONSUMING: [Consuming; 11] = {
    use Consuming::*;
    [
        Poll,
        Stream,
        Listen,
        DeliveryActor,
        Subscribe,
        GroupBatch,
        GroupRecv,
        GroupEvent,
        GroupHandle,
        GroupServe,
        GroupActor,
    ]
};
const QUEUE_CONSUMING: [Consuming; 5] = {
    use Consuming::*;
    [WorkerRun, WorkerJobs, WorkerServe, WorkerActor, WorkFor]
};

fn trace_context() -> TraceContext {
    TraceContext::new(7 << 100, 9, true).unwrap().with_state("vendor=1")
}

fn samples() -> Vec<Record> {
    let binary = || Bytes::from_iter(0..=255);
    let fields = || [None, Some(Bytes::new()), Some(binary())];
    let plain = || Record::new(TOPIC, "text");

    let mut records = Vec::new();
    for key in fields() {
        records.extend(fields().map(|value| Record { key: key.clone(), value, ..plain() }));
    }
    let headers = fields().map(|value| RecordHeader { name: "repeated".into(), value });
    records.extend([
        Record { headers: headers.into(), ..plain() }.header("", "unnamed").header("größe", "ü"),
        Record::tombstone(TOPIC, "deleted"),
        Record::new(TOPIC, vec![7; 20_000]),
        plain().timestamp(0),
        plain().at(UNIX_EPOCH + Duration::from_millis(1_700_000_000_123)),
        plain().key("placed").partition(PARTITIONS - 1),
        plain().priority(9).expires(UNIX_EPOCH + Duration::from_secs(4_000_000_000)),
        plain().trace(&trace_context()),
        Record::json(TOPIC, &("apples", 2)).unwrap(),
        Record::msgpack(TOPIC, &("apples", 2)).unwrap(),
    ]);
    records
}

/// An actor that publishes through a `Publisher` of its own.
struct Shop(Publisher);

struct Order(Record);

impl Message for Order {
    type Result = Result<Acked>;
}

impl Actor for Shop {
    type Context = Context<Self>;
}

impl Handler<Order> for Shop {
    type Result = ResponseFuture<Result<Acked>>;

    fn handle(&mut self, Order(record): Order, context: &mut Context<Self>) -> Self::Result {
        self.0.publish(context, record)
    }
}

/// Collects deliveries, also as an actor.
#[derive(Clone)]
struct Sink(mpsc::UnboundedSender<Delivery>);

impl Sink {
    fn add(&self, record: &Delivery) {
        let _ = self.0.send(record.clone());
    }

    fn accept<T>(&self, record: &Delivery, result: T) -> Result<T, Failure> {
        self.add(record);
        Ok(result)
    }
}

impl Actor for Sink {
    type Context = Context<Self>;
}

impl Handler<Delivery> for Sink {
    type Result = ();

    fn handle(&mut self, record: Delivery, _: &mut Context<Self>) {
        self.add(&record);
    }
}

impl Handler<Work> for Sink {
    type Result = Result<(), Failure>;

    fn handle(&mut self, Work(record): Work, _: &mut Context<Self>) -> Self::Result {
        self.accept(&record, ())
    }
}

async fn produce(client: &Client, way: Producing, records: Vec<Record>) -> Result<Vec<Acked>> {
    let records = records.into_iter();
    let producer = client.producer().build();
    match way {
        Producing::Send(compression) => {
            let producer = client.producer().compression(compression).build();
            let receipts = try_join_all(records.map(|record| producer.send(record))).await?;
            Ok(try_join_all(receipts).await?)
        }
        Producing::ProducerPublish => try_join_all(records.map(|record| producer.publish(record))).await,
        Producing::ClientPublish => try_join_all(records.map(|record| client.publish(record))).await,
        Producing::PublisherActor => {
            let publisher = Publisher::new(producer).start();
            let responses = try_join_all(records.map(|record| publisher.send(Publish(record)))).await.unwrap();
            Ok(responses.into_iter().map(Result::unwrap).collect())
        }
        Producing::PublisherInActor => {
            let shop = Shop(Publisher::new(producer)).start();
            try_join_all(records.map(|record| shop.send(Order(record)))).await.unwrap().into_iter().collect()
        }
    }
}

/// Passes the topic's records to `sink` until the future is dropped. `group` names a new consumer group or queue.
async fn consume(client: &Client, way: Consuming, group: GroupName, sink: Sink) -> Result<()> {
    let follow = || client.consumer().follow([TOPIC], Position::Earliest);
    let join = || client.consumer().join(group.clone(), [TOPIC]);
    let worker = || client.worker(group.clone()).concurrency(64);
    let credit = Credit::records(50);

    match way {
        Consuming::Poll | Consuming::Subscribe => {
            let mut consumer = match way {
                Consuming::Poll => follow().await?,
                _ => client.consumer().start(Position::Earliest).subscribe(group.clone(), [TOPIC]).await?,
            };
            loop {
                consumer.poll(TIMEOUT).await?.iter().for_each(|record| sink.add(record));
            }
        }
        Consuming::Stream => {
            let mut consumer = follow().await?;
            loop {
                sink.add(&consumer.next().await.unwrap()?);
            }
        }
        Consuming::Listen => {
            let _listening = follow().await?.listen(credit, move |record: Delivery| {
                sink.add(&record);
                ready(())
            });
            pending().await
        }
        Consuming::DeliveryActor => {
            let _listening = embed::deliver_to(follow().await?, credit, sink.start().recipient());
            pending().await
        }
        Consuming::GroupBatch => {
            let mut consumer = join().await?;
            loop {
                let batch = consumer.batch().await?;
                batch.iter().for_each(|record| sink.add(record));
                batch.commit().await?;
            }
        }
        Consuming::GroupRecv => {
            let mut consumer = join().await?;
            loop {
                let record = consumer.recv().await?;
                sink.add(&record);
                record.done();
            }
        }
        Consuming::GroupEvent => {
            let mut consumer = join().await?;
            loop {
                if let Event::Records(batch) = consumer.event().await? {
                    batch.iter().for_each(|record| sink.add(record));
                    batch.finish();
                }
            }
        }
        Consuming::GroupHandle => join().await?.handle(credit, |record| ready(sink.accept(&record, ()))).await,
        Consuming::GroupServe => {
            join().await?.serve(credit, |record| ready(sink.accept(&record, Reply::new("")))).await
        }
        Consuming::GroupActor => join().await?.deliver_to(credit, sink.start().recipient()).await,
        Consuming::WorkerRun => Ok(worker().run(move |record| ready(sink.accept(&record, ()))).await?),
        Consuming::WorkerJobs => {
            let mut jobs = worker().jobs().await?;
            loop {
                let job = jobs.next().await.unwrap()?;
                sink.add(&job.record);
                tokio::task::spawn_local(job.done());
            }
        }
        Consuming::WorkerServe => worker().serve(move |record| ready(sink.accept(&record, Reply::new("")))).await,
        Consuming::WorkerActor => worker().deliver_to(sink.start().recipient()).await,
        Consuming::WorkFor => Ok(embed::work_for(worker(), sink.start().recipient()).await?),
    }
}

/// A record as it was produced, and the range of times in which it was sent.
struct Sent {
    record: Record,
    way: Producing,
    times: std::ops::RangeInclusive<i64>,
}

fn assert_matches(delivery: &Delivery, sent: &Sent, way: Consuming) {
    let Sent { record, times, .. } = sent;
    let context = format!("{:?} to {way:?} at {}:{}", sent.way, delivery.partition, delivery.offset);

    let fields = (&delivery.topic, &delivery.key, &delivery.value, &delivery.headers);
    assert_eq!(fields, (&record.topic, &record.key, &record.value, &record.headers), "{context}");
    assert!(record.partition.is_none_or(|partition| partition == delivery.partition), "{context}");
    assert!(record.timestamp.map_or(times.clone(), |time| time..=time).contains(&delivery.timestamp), "{context}");

    if delivery.header("traceparent").is_some() {
        assert_eq!(delivery.trace(), Some(trace_context()), "{context}");
    }
    if delivery.header("content-type").is_some() {
        assert_eq!(delivery.decode::<(String, u32)>().unwrap(), ("apples".into(), 2), "{context}");
    }
}

#[test]
fn every_kind_of_field_survives_each_way_of_producing_and_consuming() {
    TestCluster::builder().run(async |cluster| {
        // The second client reaches two thirds of the leaders through its node.
        let clients = [cluster.client().await, cluster.node(NodeId(1)).unwrap().client()];
        let admin = clients[0].admin();
        admin.create_topic(NewTopic::new(TOPIC).partitions(PARTITIONS)).await.unwrap();

        let now = || i64::try_from(cluster.now_ms()).unwrap();
        let mut sent = BTreeMap::new();
        for (client, way) in clients.iter().flat_map(|client| PRODUCING.map(|way| (client, way))) {
            let started = now();
            let acks = timeout(TIMEOUT, produce(client, way, samples())).await.unwrap().unwrap();
            for (acked, record) in acks.into_iter().zip(samples()) {
                // The clocks of a node and of the cluster round differently.
                let times = started - 1..=now() + 1;
                sent.insert((acked.partition, acked.offset.unwrap()), Sent { record, way, times });
            }
        }
        assert_eq!(sent.len(), clients.len() * PRODUCING.len() * samples().len());

        let streams = STREAM_CONSUMING.map(|way| (way, false));
        let ways = streams.into_iter().chain(QUEUE_CONSUMING.map(|way| (way, true)));
        for (number, (client, (way, is_queue))) in
            ways.flat_map(|way| clients.iter().map(move |it| (it, way))).enumerate()
        {
            let group: GroupName = format!("reader-{number}").parse().unwrap();
            if is_queue {
                client.admin().ensure_queue(NewQueue::new(group.clone(), [TOPIC])).await.unwrap();
            }

            let (sink, mut deliveries) = mpsc::unbounded_channel();
            let check = async {
                let mut unseen: BTreeMap<_, _> = sent.iter().collect();
                while !unseen.is_empty() {
                    let delivery: Delivery = deliveries.recv().await.unwrap();
                    let sent = unseen.remove(&(delivery.partition, delivery.offset));
                    assert_matches(&delivery, sent.unwrap_or_else(|| panic!("{way:?} repeated {delivery:?}")), way);
                }
            };
            tokio::select! {
                biased;
                stopped = consume(client, way, group, Sink(sink)) => panic!("{way:?} stopped: {stopped:?}"),
                checked = timeout(TIMEOUT, check) => assert!(checked.is_ok(), "{way:?} missed records"),
            }
        }
    });
}
