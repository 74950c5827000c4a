//! Tests of request and reply, and of the reply destinations beneath it.

use super::{TIMEOUT, TestCluster};
use futures_util::future::join_all;
use highwater_client::{
    Client, Delivery, Failure, Host, Job, Jobs, NewQueue, NewTopic, Record, Reply, Work, consumer::Credit,
};
use highwater_node::embed::LocalDialer;
use highwater_protocol::{
    ErrorKind, Result,
    api::{ErrorCode, REPLY_ID_HEADER, REPLY_TO_HEADER, ReplyAddress},
    types::{GroupName, NodeId, Position, TopicName},
};
use std::{sync::Arc, time::Duration};
use tokio::{
    task::{JoinHandle, spawn_local},
    time::{Instant, sleep, timeout},
};

const WORDS: TopicName = TopicName::from_static("words");
const SHOUT: GroupName = GroupName::from_static("shout");
const DEAD_LETTERS: TopicName = TopicName::from_static("words.shout.dead");

/// Creates the topic with its queue, and returns a requester and a handler's client.
async fn setup(cluster: &TestCluster) -> (Client, Client) {
    let client = cluster.client().await;
    client.admin().create_topic(NewTopic::new(WORDS).partitions(2)).await.unwrap();
    client.admin().ensure_queue(NewQueue::new(SHOUT, [WORDS])).await.unwrap();
    (client, cluster.client().await)
}

fn spawn_handler(serving: impl Future<Output = Result<()>> + Send + 'static) {
    tokio::spawn(serving);
}

async fn shout(word: Delivery) -> Result<Reply, Failure> {
    match word.text()? {
        "fail" => Err(Failure::again("no voice")),
        "reject" => Err(Failure::dead("not a word")),
        "panic" => panic!("lost for words"),
        "huge" => Ok(Reply::new(vec![0; 2 << 20])),
        "interrupt" if word.attempt == 1 && !word.redelivered => Err(Failure::interrupted()),
        word => Ok(Reply::new(word.to_uppercase())),
    }
}

async fn ask(client: &Client, word: impl Into<String>) -> Result<String> {
    let reply = client.request(Record::new(WORDS, word.into())).timeout(TIMEOUT).await?;
    Ok(reply.text()?.to_owned())
}

/// Starts a request, and returns it with the job that it has become.
async fn start_request(client: &Client, jobs: &mut Jobs, word: &'static str) -> (JoinHandle<Result<String>>, Job) {
    let client = client.clone();
    let request = spawn_local(async move { ask(&client, word).await });
    (request, timeout(TIMEOUT, jobs.next()).await.unwrap().unwrap().unwrap())
}

fn address_of(request: &Delivery) -> ReplyAddress {
    request.header_text(REPLY_TO_HEADER).unwrap().parse().unwrap()
}

fn with_header(request: &Delivery, name: &str, value: String) -> Delivery {
    let mut request = request.clone();
    request.headers.iter_mut().find(|header| header.name == name).unwrap().value = Some(value.into());
    request
}

async fn assert_failures_reach_the_requester(client: &Client) {
    for (word, reason) in [("fail", "no voice"), ("reject", "not a word"), ("panic", "lost for words"), ("huge", "")] {
        let error = ask(client, word).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Handler, "{word}: {error}");
        assert!(error.to_string().contains(reason), "{word}: {error}");
    }
    assert_eq!(ask(client, "again").await.unwrap(), "AGAIN");
}

#[test]
fn worker_replies_with_its_result_or_failure_and_dead_letters_only_rejected_requests() {
    TestCluster::builder().run(async |cluster| {
        let (client, handler) = setup(&cluster).await;
        spawn_handler(handler.worker(SHOUT).serve(shout));

        assert_eq!(ask(&client, "hello").await.unwrap(), "HELLO");
        assert_failures_reach_the_requester(&client).await;

        sleep(Duration::from_secs(1)).await;
        let partitions = client.admin().describe_queue(&SHOUT, &[WORDS], None).await.unwrap();
        assert!(partitions.iter().all(|partition| partition.state.unsettled == 0));
        let mut dead = client.consumer().follow([DEAD_LETTERS], Position::Earliest).await.unwrap();
        let dead = dead.poll(TIMEOUT).await.unwrap();
        assert_eq!(dead.iter().map(|letter| letter.text().unwrap()).collect::<Vec<_>>(), ["reject"]);
    });
}

#[test]
fn group_consumer_replies_with_its_result_or_failure_and_leaves_an_interrupted_request_undone() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let (client, handler) = setup(&cluster).await;
        let mut words = handler.consumer().join("group".parse().unwrap(), [WORDS]).await.unwrap();
        spawn_handler(async move {
            let interrupted = words.serve(Credit::records(10), shout).await;
            assert_eq!(interrupted.unwrap_err().kind(), ErrorKind::Handler);
            words.serve(Credit::records(10), async |_| Ok(Reply::new("second try"))).await
        });

        assert_failures_reach_the_requester(&client).await;
        assert_eq!(ask(&client, "interrupt").await.unwrap(), "second try");
    });
}

#[test]
fn ten_thousand_concurrent_requests_each_get_their_own_reply() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let (client, handler) = setup(&cluster).await;
        spawn_handler(handler.worker(SHOUT).concurrency(1_000).serve(shout));

        let replies = join_all((0..10_000).map(|n| ask(&client, format!("word {n}")))).await;
        for (n, reply) in replies.into_iter().enumerate() {
            assert_eq!(reply.unwrap(), format!("WORD {n}"));
        }
        assert_eq!(client.waiting_requests(), 0);
    });
}

#[test]
fn late_duplicate_and_forged_replies_do_not_complete_another_request() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let (client, handler) = setup(&cluster).await;
        let mut jobs = handler.worker(SHOUT).concurrency(4).jobs().await.unwrap();

        let error = client.request(Record::new(WORDS, "late")).timeout(Duration::from_secs(1)).await.unwrap_err();
        assert_eq!((error.kind(), error.maybe_done()), (ErrorKind::TimedOut, true));
        let late = jobs.next().await.unwrap().unwrap();

        let (dropped, dropped_job) = start_request(&client, &mut jobs, "dropped").await;
        dropped.abort();
        assert!(dropped.await.is_err());
        assert_eq!(client.waiting_requests(), 0);

        let (request, job) = start_request(&client, &mut jobs, "waiting").await;
        assert_eq!(address_of(&job.record), address_of(&late.record), "requests should share a destination");
        let id = u128::from_str_radix(dropped_job.record.header_text(REPLY_ID_HEADER).unwrap(), 16).unwrap();
        let forged = with_header(&dropped_job.record, REPLY_ID_HEADER, format!("{:032x}", id.wrapping_add(1)));
        for other in [&late.record, &dropped_job.record, &forged] {
            handler.reply(other, Reply::new("wrong")).await.unwrap();
        }
        for value in ["first", "second"] {
            handler.reply(&job.record, Reply::new(value)).await.unwrap();
        }
        assert_eq!(request.await.unwrap().unwrap(), "first");
    });
}

#[test]
fn reply_to_a_destination_that_is_gone_or_never_existed_is_not_retriable() {
    TestCluster::builder().run(async |cluster| {
        let (client, handler) = setup(&cluster).await;
        let mut jobs = handler.worker(SHOUT).jobs().await.unwrap();
        let (request, job) = start_request(&client, &mut jobs, "hello").await;

        client.close();
        assert_eq!(request.await.unwrap().unwrap_err().kind(), ErrorKind::Closed);
        sleep(Duration::from_millis(100)).await;

        let unknown_node = with_header(&job.record, REPLY_TO_HEADER, ReplyAddress::new(NodeId(9), 1).to_string());
        for request in [&job.record, &unknown_node] {
            let error = handler.reply(request, Reply::new("")).await.unwrap_err();
            assert_eq!((error.kind(), error.code()), (ErrorKind::NotFound, Some(ErrorCode::REPLY_DESTINATION_GONE)));
            assert_eq!(error.retry_after(), None);
        }

        let malformed = with_header(&job.record, REPLY_TO_HEADER, "somewhere".into());
        assert_eq!(handler.reply(&malformed, Reply::new("")).await.unwrap_err().kind(), ErrorKind::Invalid);
    });
}

#[test]
fn death_of_the_requesters_node_fails_its_waiting_requests_and_later_ones_succeed() {
    TestCluster::builder().run(async |cluster| {
        let (client, handler) = setup(&cluster).await;
        let mut jobs = handler.worker(SHOUT).jobs().await.unwrap();
        let (request, job) = start_request(&client, &mut jobs, "hello").await;
        let orphan = job.record.clone();
        job.done().await.unwrap();
        drop(jobs);

        let node = address_of(&orphan).node();
        cluster.kill(node);
        let error = request.await.unwrap().unwrap_err();
        assert_eq!((error.kind(), error.maybe_done()), (ErrorKind::Lost, true), "{error}");

        // Only the first replies to the dead node may wait for a timeout.
        sleep(Duration::from_secs(2)).await;
        let started = Instant::now();
        for _ in 0..100 {
            let error = handler.reply(&orphan, Reply::new("")).await.unwrap_err();
            assert_eq!(error.code(), Some(ErrorCode::REPLY_NODE_UNREACHABLE), "{error}");
        }
        assert!(started.elapsed() < Duration::from_secs(5), "{:?}", started.elapsed());

        spawn_handler(handler.worker(SHOUT).serve(shout));
        assert_eq!(ask(&client, "again").await.unwrap(), "AGAIN");

        cluster.start(node).await;
        sleep(Duration::from_secs(2)).await;
        assert_eq!(handler.reply(&orphan, Reply::new("")).await.unwrap_err().kind(), ErrorKind::NotFound);
    });
}

#[test]
fn any_node_passes_a_reply_on_to_a_node_that_the_handler_cannot_reach() {
    TestCluster::builder().run(async |cluster| {
        let (client, handler) = setup(&cluster).await;
        let mut jobs = handler.worker(SHOUT).jobs().await.unwrap();
        // A client inside a node does not depend on the links that are cut below.
        let requester = cluster.node(NodeId(1)).unwrap().client();
        let (request, job) = start_request(&requester, &mut jobs, "hello").await;

        assert_eq!(address_of(&job.record).node(), NodeId(1));
        client.nodes().await.unwrap();
        cluster.partition_clients_from(NodeId(1));
        client.reply(&job.record, Reply::new("passed on")).await.unwrap();
        assert_eq!(request.await.unwrap().unwrap(), "passed on");
    });
}

#[test]
fn clients_of_embedded_nodes_exchange_replies_with_all_their_fields() {
    TestCluster::builder().run(async |cluster| {
        setup(&cluster).await;
        let reply = Record { value: None, ..Record::new(WORDS, "") }.key(vec![0, 255]).timestamp(7);
        let reply = reply.header("twice", "1").header("twice", "");
        let expected = reply.clone();
        let worker = cluster.node(NodeId(2)).unwrap().client().worker(SHOUT);
        spawn_handler(worker.serve(move |_| std::future::ready(Ok(reply.clone().into()))));

        for (offset, node) in (0..).zip(cluster.nodes()) {
            let client = cluster.node(node).unwrap().client();
            let reply = client.request(Record::new(WORDS, "hello").partition(1)).await.unwrap();
            assert_eq!((&reply.key, &reply.value, &reply.headers), (&expected.key, &None, &expected.headers));
            assert_eq!((reply.timestamp, reply.partition, reply.offset), (7, 1, offset));
        }
    });
}

/// Starts a handler in one of six ways. It takes 100 ms for each request.
async fn start_slow_handler(client: &Client, way: u32) -> JoinHandle<Result<()>> {
    async fn slow(word: Delivery) -> Result<Reply, Failure> {
        sleep(if word.text()? == "hang" { Duration::MAX } else { Duration::from_millis(100) }).await;
        shout(word).await
    }

    let join = client.consumer().join("readers".parse().unwrap(), [WORDS]);
    let own = client.clone();
    let reply = async move |word: Work| Ok(own.reply(&word, slow(word.0.clone()).await?).await?);
    match way {
        0 => tokio::spawn(client.worker(SHOUT).serve(slow)),
        1 => tokio::spawn(client.worker(SHOUT).respond(async |word| Ok(slow(word.0).await?))),
        2 => tokio::spawn(async move { join.await?.serve(Credit::default(), slow).await }),
        3 => tokio::spawn(join.await.unwrap().respond(Credit::default(), async |word| Ok(slow(word.0).await?))),
        4 => tokio::spawn(client.worker(SHOUT).skip_abandoned_requests().process(reply)),
        _ => tokio::spawn(join.await.unwrap().skip_abandoned_requests().process(Credit::default(), reply)),
    }
}

#[test]
fn requests_whose_callers_have_timed_out_do_not_delay_a_new_one() {
    for way in 0..6 {
        TestCluster::builder().nodes(1).run(async |cluster| {
            let (client, handler) = setup(&cluster).await;
            let request =
                |client: &Client| client.request(Record::new(WORDS, "a").partition(0)).timeout(Duration::from_secs(2));
            let gone = cluster.client().await;
            assert!(join_all((0..200).map(|_| request(&gone).into_future())).await.iter().all(Result::is_err));
            gone.close();

            let _handler = start_slow_handler(&handler, way).await;
            assert_eq!(request(&client).await.unwrap().text().unwrap(), "A");

            // Only `serve` lets a running handler finish.
            if ![0, 2].contains(&way) {
                client
                    .request(Record::new(WORDS, "hang").partition(0))
                    .timeout(Duration::from_secs(1))
                    .await
                    .unwrap_err();
                assert_eq!(request(&client).await.unwrap().text().unwrap(), "A");
            }

            // Readers that do not reply still get them.
            let audit = GroupName::from_static("audit");
            handler.admin().ensure_queue(NewQueue::new(audit.clone(), [WORDS])).await.unwrap();
            assert_eq!(handler.worker(audit).jobs().await.unwrap().next().await.unwrap().unwrap().record.offset, 0);
            let mut archive = handler.consumer().join("archive".parse().unwrap(), [WORDS]).await.unwrap();
            assert_eq!(archive.recv().await.unwrap().offset, 0);
        });
    }
}

/// A host whose wall clock is wrong by this many milliseconds.
struct SkewedHost(Arc<dyn Host>, i64);

impl Host for SkewedHost {
    fn now_ms(&self) -> i64 {
        self.0.now_ms() + self.1
    }

    fn random_u64(&self) -> u64 {
        self.0.random_u64()
    }

    fn spawn(&self, task: futures_util::future::BoxFuture<'static, ()>) {
        self.0.spawn(task);
    }
}

#[test]
fn wrong_clocks_of_requester_and_handler_expire_no_request() {
    for way in [0, 2] {
        TestCluster::builder().nodes(1).run(async |cluster| {
            setup(&cluster).await;
            let connect = async |skew_ms| {
                let dialer = LocalDialer::new().node(&cluster.node(NodeId(1)).unwrap());
                let builder = Client::builder().bootstrap(LocalDialer::address(NodeId(1))).dialer(Arc::new(dialer));
                builder.host(Arc::new(SkewedHost(cluster.client_host(), skew_ms))).connect().await.unwrap()
            };

            let _handler = start_slow_handler(&connect(3_600_000).await, way).await;
            assert_eq!(ask(&connect(-3_600_000).await, "a").await.unwrap(), "A");
        });
    }
}

#[test]
fn request_that_requires_a_responder_fails_quickly_and_unsent_while_there_is_none() {
    for (way, group) in [(1, SHOUT), (3, GroupName::from_static("readers"))] {
        TestCluster::builder().nodes(1).run(async |cluster| {
            let (client, handler) = setup(&cluster).await;
            let request =
                || client.request(Record::new(WORDS, "a").partition(0)).require_responder(group.clone()).into_future();

            let started = Instant::now();
            for error in join_all((0..50).map(|_| request())).await.into_iter().map(Result::unwrap_err) {
                assert_eq!((error.kind(), error.maybe_done()), (ErrorKind::NoResponders, false));
            }
            assert!(started.elapsed() < Duration::from_secs(1), "{:?}", started.elapsed());

            let handler = start_slow_handler(&handler, way).await;
            for offset in 0..20 {
                assert_eq!(request().await.unwrap().offset, offset);
            }
            handler.abort();
            sleep(Duration::from_secs(2)).await;
            assert_eq!(request().await.unwrap_err().kind(), ErrorKind::NoResponders);
        });
    }
}

#[test]
fn handler_that_hangs_is_cancelled_when_its_requester_has_timed_out() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let (client, handler) = setup(&cluster).await;
        spawn_handler(handler.worker(SHOUT).respond(async |word| match word.text()? {
            "hang" => {
                let guard = word.guard();
                tokio::spawn(async move {
                    word.cancelled().await;
                    drop(guard);
                });
                std::future::pending().await
            }
            _ => Ok(shout(word.0).await?),
        }));

        assert_eq!(ask(&client, "hang").await.unwrap_err().kind(), ErrorKind::TimedOut);
        assert_eq!(ask(&client, "a").await.unwrap(), "A");
        sleep(Duration::from_secs(1)).await;
        let partitions = client.admin().describe_queue(&SHOUT, &[WORDS], None).await.unwrap();
        assert_eq!(partitions.iter().map(|partition| partition.state.expired).sum::<u64>(), 1);
    });
}
