//! Tests of the native gateway: fetches, subscriptions, handshakes, and malformed frames.

use super::*;

#[tokio::test(start_paused = true)]
async fn fetch_waiting_for_min_bytes_holds_no_response_memory() {
    run_local(async {
        let node = test_node().await;
        let mut client = node.client().await;
        let produced = client.request(node.produce_request(0), Some(batch(3))).await.message;
        assert!(matches!(produced, Message::Produced(_)), "{produced:?}");

        let mut poller = client.open_stream().await;
        let batch_bytes = u32::try_from(batch(3).len()).unwrap();
        poller.send(Fetch { bytes_min: batch_bytes + 1, ..node.fetch_request(30_000, 0) }, None).await;
        run_pending_tasks().await;
        assert_eq!(node.gateway.pools().response.used(), 0, "a parked fetch should hold no memory");

        client.request(node.produce_request(0), Some(batch(3))).await;
        let response = poller.receive().await;
        let Message::Fetched(fetched) = &response.message else { panic!("expected Fetched") };
        assert_eq!(fetched.partitions[0].bytes, 2 * batch_bytes);
        run_pending_tasks().await;
        assert_eq!(node.gateway.pools().response.used(), 0, "memory should be released after sending");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn long_polling_fetch_returns_as_soon_as_records_are_produced() {
    run_local(async {
        let node = test_node().await;
        let mut client = node.client().await;
        let mut poller = client.open_stream().await;
        let parked = poller.send(node.fetch_request(30_000, 0), None).await;
        let started = Instant::now();
        run_pending_tasks().await;

        for expected in [0, 3] {
            let Message::Produced(produced) = client.request(node.produce_request(0), Some(batch(3))).await.message
            else {
                panic!("expected Produced")
            };
            run_pending_tasks().await;
            assert_eq!((produced.base_offset, produced.quorum, produced.voters), (Some(expected), 1, 1));
        }

        let response = poller.receive().await;
        assert_eq!(response.correlation_id, parked);
        assert!(started.elapsed() < Duration::from_secs(1), "fetch should return before its deadline");
        let Message::Fetched(fetched) = &response.message else { panic!("expected Fetched") };
        let [partition] = &fetched.partitions[..] else { panic!("expected one partition: {fetched:?}") };
        assert_eq!((partition.partition, partition.high_watermark), (0, 3));
        assert_eq!(partition.bytes as usize, response.body().len());
        let batch = Batch::parse(response.body()).unwrap();
        assert_eq!((batch.header().base_offset, batch.header().partition_leader_epoch, batch.count()), (0, 1, 3));

        let Message::Fetched(rest) = poller.request(node.fetch_request(30_000, 3), None).await.message else {
            panic!("expected Fetched")
        };
        assert_eq!(rest.partitions[0].high_watermark, 6);

        let started = Instant::now();
        let empty = poller.request(node.fetch_request(50, 6), None).await;
        assert_eq!(started.elapsed(), Duration::from_millis(50), "an empty fetch should return at its deadline");
        assert_eq!((empty.message, empty.body), (api::Fetched::default().into(), Vec::new()));
        assert_eq!(node.gateway.pools().response.used(), 0, "memory should be released after sending");
        assert_eq!(node.gateway.pools().produce.used(), 0);
        assert_eq!(node.gateway.pools().control.used(), 0);
    })
    .await;
}

/// Successive fetches on one stream start at successive partitions, even when two streams fetch alternately.
#[tokio::test(start_paused = true)]
async fn fetches_limited_to_one_batch_rotate_through_partitions() {
    run_local(async {
        let node = test_node().await;
        let mut client = node.client().await;
        for partition in [0, 0, 0, 1, 1, 1] {
            client.request(node.produce_request(partition), Some(batch(1))).await;
        }

        let mut pollers = [client.open_stream().await, client.open_stream().await];
        let mut served = [Vec::new(), Vec::new()];
        for _ in 0..6 {
            for (poller, served) in pollers.iter_mut().zip(&mut served) {
                let offset = |partition| served.iter().filter(|entry| **entry == partition).count() as u64;
                let partitions = [0, 1].map(|partition| node.fetch_partition(partition, offset(partition))).into();
                let fetch = Fetch { bytes_max: 1, partitions, ..Fetch::default() };
                let Message::Fetched(fetched) = poller.request(fetch, None).await.message else {
                    panic!("expected Fetched")
                };
                let [entry] = &fetched.partitions[..] else { panic!("expected one batch: {fetched:?}") };
                served.push(entry.partition);
            }
        }
        assert_eq!(served, [[0, 1, 0, 1, 0, 1]; 2]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn responses_on_one_stream_keep_request_order_without_blocking_other_streams() {
    run_local(async {
        let node = test_node().await;
        let mut client = node.client().await;
        let first = client.send(node.fetch_request(500, 0), None).await;
        let second = client.send(api::Metadata::default(), None).await;
        let third = client.send(node.produce_request(1), Some(batch(1))).await;

        let mut other = client.open_stream().await;
        let started = Instant::now();
        other.request(api::Metadata::default(), None).await;
        assert_eq!(started.elapsed(), Duration::ZERO);

        // The produce after the fetch wakes it.
        let frames = [client.receive().await, client.receive().await, client.receive().await];
        assert_eq!(frames.clone().map(|frame| frame.correlation_id), [first, second, third]);
        assert_eq!(frames.map(|frame| frame.message.kind()), [Kind::Fetched, Kind::MetadataAnswer, Kind::Produced]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn invalid_requests_get_error_messages_and_stream_stays_open() {
    run_local(async {
        let node = test_node().await;
        let mut client = node.client().await;

        let intact = batch(3);
        let mut wrong_checksum = intact.to_vec();
        *wrong_checksum.last_mut().unwrap() ^= 1;
        let mut too_many = intact.to_vec();
        too_many[57..61].copy_from_slice(&4_i32.to_be_bytes());
        let mut large = intact.to_vec();
        large[8..12].copy_from_slice(&(33_i32 << 20).to_be_bytes());
        let mut old_magic = intact.to_vec();
        old_magic[16] = 1;
        let unknown_topic = api::Produce { topic: TopicId([9; 16]), ..node.produce_request(0) };
        let unknown_partition = api::Produce { partition: 2, ..node.produce_request(0) };

        let cases: Vec<(Message, Vec<u8>, Code, &str)> = vec![
            (node.produce_request(0).into(), vec![], Code::BadRequest, "at least one record batch"),
            (node.produce_request(0).into(), intact[..40].to_vec(), Code::BadBatch, "40"),
            (
                node.produce_request(0).into(),
                intact[..intact.len() - 1].to_vec(),
                Code::BadBatch,
                "truncated: expected 106 bytes",
            ),
            (node.produce_request(0).into(), wrong_checksum, Code::BadBatch, "checksum"),
            (node.produce_request(0).into(), too_many, Code::BadBatch, "record count 4"),
            (node.produce_request(0).into(), large, Code::BatchTooLarge, "the limit is 33554432"),
            (node.produce_request(0).into(), old_magic, Code::BadBatch, "magic"),
            (unknown_topic.into(), intact.to_vec(), Code::UnknownTopic, "does not exist"),
            (unknown_partition.into(), intact.to_vec(), Code::UnknownPartition, "2 partitions"),
            (api::Metadata::default().into(), vec![1], Code::BadRequest, "unexpected body"),
            (Hello::default().into(), vec![], Code::BadRequest, "duplicate Hello"),
            (api::Produced::default().into(), vec![], Code::BadRequest, "only brokers send this message"),
        ];

        for (message, body, code, expected_text) in cases {
            let kind = message.kind();
            let body = (!body.is_empty()).then(|| body.into());
            let (found, text) = client.request_error(message, body).await;
            assert!(found == code && text.contains(expected_text), "{kind:?}: {found:?} {text}");
        }

        assert_eq!(client.request(node.produce_request(0), Some(intact)).await.message.kind(), Kind::Produced);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn fetch_response_has_errors_for_invalid_partitions_and_records_for_valid_ones() {
    run_local(async {
        let node = test_node().await;
        let mut client = node.client().await;
        client.request(node.produce_request(0), Some(batch(2))).await;
        let unknown = FetchPartition { topic: TopicId([9; 16]), ..node.fetch_partition(0, 0) };
        let partitions =
            vec![unknown, node.fetch_partition(0, 1), node.fetch_partition(7, 0), node.fetch_partition(1, 100)];
        let fetch = Fetch { wait_ms_max: 30_000, partitions, ..Fetch::default() };
        let frame = client.request(fetch, None).await;
        let Message::Fetched(fetched) = frame.message else { panic!("expected Fetched") };
        let codes: Vec<_> = fetched.partitions.iter().map(|p| p.error.as_ref().map(|error| error.code)).collect();
        assert_eq!(codes, [Some(Code::UnknownTopic), None, Some(Code::UnknownPartition), Some(Code::NotReady)]);
        assert!(fetched.partitions[1].bytes > 0, "the valid partition should return records");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn list_offsets_request_returns_an_offset_or_an_error_for_each_partition() {
    run_local(async {
        let node = test_node().await;
        let mut client = node.client().await;
        client.request(node.produce_request(0), Some(batch(5))).await;

        let query = |partition, at| api::OffsetQuery { topic: node.topic, partition, position: at };
        let partitions = vec![
            query(0, Position::Earliest),
            query(0, Position::Latest),
            query(0, Position::Offset(3)),
            query(0, Position::Offset(99)),
            query(1, Position::Latest),
            query(4, Position::Latest),
        ];
        let Message::ListedOffsets(listed) = client.request(api::ListOffsets { partitions }, None).await.message else {
            panic!("expected ListedOffsets")
        };

        let found: Vec<_> =
            listed.partitions.iter().map(|p| p.error.as_ref().map_or(Ok(p.offset), |r| Err(r.code))).collect();
        let expected = [Ok(0), Ok(5), Ok(3), Err(Code::OffsetOutOfRange), Ok(0), Err(Code::UnknownPartition)];
        assert_eq!(found, expected);
        assert_eq!(listed.partitions[3].offset, 5, "the nearest valid offset");

        let partitions =
            vec![query(4, Position::Latest); highwater_protocol::limits::PARTITIONS_PER_SESSION_MAX as usize + 1];
        let Message::ListedOffsets(listed) = client.request(api::ListOffsets { partitions }, None).await.message else {
            panic!("expected ListedOffsets")
        };
        let code_at = |index: usize| listed.partitions[index].error.as_ref().map(|error| error.code);
        assert_eq!([code_at(9_999), code_at(10_000)], [Some(Code::UnknownPartition), Some(Code::BadRequest)]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn leader_change_fails_pending_requests_with_not_leader_error() {
    run_local(async {
        let node = test_node().await;
        let mut client = node.client().await;
        let mut subscriber = client.open_stream().await;
        client.send(node.fetch_request(30_000, 0), None).await;
        let subscribe = api::Subscribe {
            partitions: vec![node.fetch_partition(0, 0)],
            records: 10,
            bytes: 1 << 20,
            filter: String::new(),
            accepts_gaps: false,
        };
        subscriber.send(subscribe, None).await;
        run_pending_tasks().await;

        set_role(&node.replica_handles[0], 2, false);
        let Message::Fetched(fetched) = client.receive().await.message else { panic!("expected Fetched") };
        let error = fetched.partitions[0].error.as_ref().unwrap();
        assert_eq!((error.code, error.leader, error.leader_epoch), (Code::NotLeader, Some(NodeId(2)), 2));
        let Message::Delivery(delivery) = subscriber.receive().await.message else { panic!("expected Delivery") };
        assert_eq!(delivery.partition.error.unwrap().code, Code::NotLeader);

        let (code, _) = client.request_error(node.produce_request(0), Some(batch(1))).await;
        assert_eq!(code, Code::NotLeader);
        let unacknowledged = api::Produce { ack: AckLevel::None, ..node.produce_request(0) };
        assert_eq!(client.request_error(unacknowledged, Some(batch(1))).await.0, Code::NotLeader);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn unsubscribing_while_records_are_being_read_frees_the_memory_reserved_for_them() {
    run_local(async {
        let node = test_node().await;
        let mut client = node.client().await;
        client.request(node.produce_request(0), Some(batch(3))).await;
        client.request(node.produce_request(1), Some(batch(3))).await;
        let partitions = vec![node.fetch_partition(0, 0), node.fetch_partition(1, 0)];
        let subscribe = || api::Subscribe {
            partitions: partitions.clone(),
            records: 10,
            bytes: 1 << 20,
            filter: String::new(),
            accepts_gaps: false,
        };

        // Both frames go in one write, so that a read is under way when the subscription ends, or (second case) loses a
        // partition.
        for removed in [vec![], vec![(node.topic, 0)]] {
            let mut subscriber = client.open_stream().await;
            let unsubscribe = api::Unsubscribe { partitions: removed };
            let frames = vec![Frame::new(1, subscribe()), Frame::new(2, unsubscribe)];
            subscriber.stream.sender.send(frames).await.unwrap();
            while subscriber.receive().await.message.kind() != Kind::Done {}
            drop(subscriber);
            run_pending_tasks().await;
            assert_eq!(node.gateway.pools().response.used(), 0);
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn subscriber_receives_no_more_records_than_its_flow_control_credit_allows() {
    run_local(async {
        let node = test_node().await;
        let mut client = node.client().await;
        let mut subscriber = client.open_stream().await;
        let partitions = vec![node.fetch_partition(0, 0), node.fetch_partition(1, 0)];
        let correlation = subscriber
            .send(
                api::Subscribe { partitions, records: 5, bytes: 1 << 20, filter: String::new(), accepts_gaps: false },
                None,
            )
            .await;
        for partition in [0, 1, 0, 1] {
            client.request(node.produce_request(partition), Some(batch(4))).await;
        }

        let mut received = BTreeMap::from([(0, 0), (1, 0)]);
        let mut record_delivery = |frame: Frame| {
            let Message::Delivery(delivery) = &frame.message else { panic!("expected Delivery, got {frame:?}") };
            assert_eq!(frame.correlation_id, correlation);
            let next_offset = received.get_mut(&delivery.partition.partition).unwrap();
            // The first batch may start before the requested offset; the rest of the last one is delivered again.
            let first = Batch::parse(frame.body().slice(..batch(4).len())).unwrap();
            assert!(u64::try_from(first.header().base_offset).unwrap() <= *next_offset);
            *next_offset += u64::from(delivery.records);
            delivery.records
        };

        assert_eq!(record_delivery(subscriber.receive().await) + record_delivery(subscriber.receive().await), 5);
        run_pending_tasks().await;

        subscriber.send(api::Grant { records: 100, bytes: 1 << 20 }, None).await;
        let mut rest = 0;
        while rest < 11 {
            rest += record_delivery(subscriber.receive().await);
        }
        assert_eq!(received, BTreeMap::from([(0, 8), (1, 8)]));

        client.request(node.produce_request(1), Some(batch(4))).await;
        let unsubscribe = subscriber.send(api::Unsubscribe::default(), None).await;
        assert_eq!(subscriber.receive().await.message.kind(), Kind::Delivery, "queued before Unsubscribe");
        let done = subscriber.receive().await;
        assert_eq!((done.correlation_id, done.message), (unsubscribe, api::Done {}.into()));
        assert_eq!(node.gateway.pools().response.used(), 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn produce_request_larger_than_memory_limit_is_rejected_and_leaks_no_memory() {
    run_local(async {
        let pools = config::Pools { produce_bytes: 1_000, ..config::Pools::default() };
        let node = TestNode::new(simulated_env(), pools).await;
        let mut client = node.client().await;
        let large = batch(200);
        assert!(large.len() > 1_000);
        let (code, text) = client.request_error(node.produce_request(0), Some(large)).await;
        assert_eq!(code, Code::Overloaded);
        assert!(text.contains("produce pool"), "{text}");
        let overloaded = highwater_broker::metrics::ReasonLabel { reason: code.name() };
        assert_eq!(node.gateway.broker().metrics().produce_rejected.get_or_create(&overloaded).get(), 1);
        client.request(api::Metadata::default(), None).await;
        assert_eq!(node.gateway.pools().produce.used(), 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn broker_rejects_client_that_offers_incompatible_versions_or_skips_the_handshake() {
    run_local(async {
        let node = test_node().await;
        let hello = |min, max| Message::from(Hello { version_min: min, version_max: max, client_name: "test".into() });
        let cases = [
            (hello(5, 9), Code::UnsupportedVersion, "5 to 9"),
            (hello(0, 0), Code::UnsupportedVersion, "0 to 0"),
            (hello(9, 1), Code::UnsupportedVersion, "9 to 1"),
            (api::Metadata::default().into(), Code::BadRequest, "expected Hello"),
        ];

        for (first, code, expected_text) in cases {
            let connection = Arc::new(node.gateway.connect());
            let mut client =
                NativeClient { stream: connection.open().await.unwrap(), last_correlation_id: 0, connection };
            let (found, text) = client.request_error(first, None).await;
            assert!(found == code && text.contains(expected_text), "{found:?} {text}");
            assert_eq!(client.stream.receiver.receive().await.unwrap_err().0, text);
        }

        let connection = Arc::new(node.gateway.connect());
        let mut client = NativeClient { stream: connection.open().await.unwrap(), last_correlation_id: 0, connection };
        assert_eq!(client.request(hello(0, 40), None).await.message.kind(), Kind::Welcome);

        let silent = node.gateway.connect();
        let mut stream = silent.open().await.unwrap();
        assert_eq!(stream.receiver.receive().await.unwrap_err().0, "timed out after 10 s waiting for Hello");

        drop(client);
        run_pending_tasks().await;
        assert_eq!(node.gateway.connections(), 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn stopping_node_serves_clients_while_draining_and_then_disconnects_them() {
    run_local(async {
        let node = test_node().await;
        let mut client = node.client().await;
        client.send(node.fetch_request(30_000, 0), None).await;
        run_pending_tasks().await;

        node.phases.advance_to(Phase::Draining);
        run_pending_tasks().await;
        // Partitions that the node still leads accept writes and reads.
        let mut producer = client.open_stream().await;
        assert_eq!(producer.request(node.produce_request(0), Some(batch(1))).await.message.kind(), Kind::Produced);
        assert_eq!(client.receive().await.message.kind(), Kind::Fetched);
        let Message::Fetched(fetched) = client.request(node.fetch_request(30_000, 0), None).await.message else {
            panic!("expected Fetched")
        };
        assert_eq!((fetched.partitions[0].high_watermark, &fetched.partitions[0].error), (1, &None));

        client.send(node.fetch_request(30_000, 1), None).await;
        run_pending_tasks().await;
        node.phases.advance_to(Phase::Closing);
        let Message::Refused(error) = client.receive().await.message else { panic!("expected an error response") };
        assert_eq!(error.code, Code::ShuttingDown);
        assert_eq!(client.stream.receiver.receive().await.unwrap_err().0, "this node is shutting down");
        run_pending_tasks().await;
        assert_eq!(node.gateway.connections(), 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn broker_answers_requests_for_metadata_cluster_status_and_producer_ids() {
    run_local(async {
        let node = test_node().await;
        let mut client = node.client().await;
        let Message::MetadataAnswer(metadata) = client.request(api::Metadata::default(), None).await.message else {
            panic!("expected metadata")
        };
        let topic = &metadata.topics[0];
        assert_eq!((topic.name.as_str(), topic.id, topic.partitions.len()), ("orders", node.topic, 2));
        assert_eq!((topic.partitions[0].leader, topic.partitions[0].leader_epoch), (Some(NodeId(1)), 1));

        let Message::ClusterStatusAnswer(status) = client.request(api::ClusterStatus {}, None).await.message else {
            panic!("expected cluster status")
        };
        assert_eq!((status.cluster_id, status.partitions, status.leaderless), (77, 2, 0));
        assert_eq!((status.nodes[0].alive, status.nodes[0].leaders, status.nodes[0].replicas), (true, 2, 2));

        let ids: Vec<_> =
            [client.request(api::InitProducer {}, None).await, client.request(api::InitProducer {}, None).await]
                .into_iter()
                .map(|frame| frame.message)
                .collect();
        let [Message::ProducerReady(first), Message::ProducerReady(second)] = &ids[..] else {
            panic!("expected ProducerReady")
        };
        assert_ne!(first.producer, second.producer);

        let create = api::CreateTopic {
            name: "orders".parse().unwrap(),
            id: None,
            partitions: 1,
            replication_factor: 1,
            settings: Vec::new(),
        };
        assert_eq!(client.request_error(create, None).await.0, Code::TopicExists);
        let group = "billing".parse().unwrap();
        assert_eq!(client.request_error(api::DescribeGroup { group }, None).await.0, Code::NotCoordinator);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn long_polling_metadata_request_returns_when_metadata_changes_or_its_wait_expires() {
    run_local(async {
        let node = test_node().await;
        let mut client = node.client().await;
        let wait_ms = 1_500;
        let poll_metadata = async |client: &mut NativeClient, after| {
            let started = Instant::now();
            let request = api::Metadata { topics: None, wait_ms, last_change_count: after };
            let Message::MetadataAnswer(response) = client.request(request, None).await.message else {
                panic!("expected metadata")
            };
            (response.change_count, response.topics[0].partitions[1].leader_epoch, started.elapsed().as_millis())
        };

        let (version, epoch, waited) = poll_metadata(&mut client, 0).await;
        assert_eq!((epoch, waited), (1, 0), "the first poll should return at once");
        assert_eq!(poll_metadata(&mut client, version).await, (version, 1, u128::from(wait_ms)), "no change");

        let (later, ()) = futures_util::join!(poll_metadata(&mut client, version), async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            assert_eq!(node.gateway.pools().control.used(), 0, "a long poll should not hold the control pool");
            set_role(&node.replica_handles[1], 2, true);
        });
        assert_eq!((later.1, later.2), (2, 1_003), "changes are coalesced for 3 ms");
        assert_ne!(later.0, version);

        let (again, _, waited) = poll_metadata(&mut client, version).await;
        assert_eq!((again, waited), (later.0, 3), "a stale client should not wait for another change");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn long_polling_metadata_request_ignores_the_leaders_of_topics_that_it_does_not_name() {
    run_local(async {
        let node = test_node().await;
        let mut client = node.client().await;
        let mut poll_metadata = async |topics, last_change_count| {
            let started = Instant::now();
            let request = api::Metadata { topics, wait_ms: 1_500, last_change_count };
            let Message::MetadataAnswer(response) = client.request(request, None).await.message else {
                panic!("expected metadata")
            };
            (response, started.elapsed().as_millis())
        };

        let (known, _) = poll_metadata(None, 0).await;
        set_role(&node.replica_handles[1], 2, true);
        assert_eq!(poll_metadata(Some(Vec::new()), known.change_count).await.1, 1_500);
        assert_eq!(poll_metadata(Some(vec![known.topics[0].name.clone()]), known.change_count).await.1, 3);
    })
    .await;
}

#[tokio::test]
async fn malformed_frame_closes_only_the_quic_connection_that_sent_it() {
    run_local(async {
        let node = TestNode::new(Env::real(), config::Pools::default()).await;
        let authority = tls::Authority::create("test", 10, Env::real().now_ms()).unwrap();
        let certificates = certificates(&authority);
        let roots = authority.roots().unwrap();

        let open = node.gateway.listen_native(&listener(ListenerKind::Native, [0, 0, 0, 0]), &certificates);
        assert!(matches!(
            open.err().unwrap(),
            highwater_gateway::ListenError::Admission(AdmissionError::OpenToNetwork { .. })
        ));

        let native =
            node.gateway.listen_native(&listener(ListenerKind::Native, [127, 0, 0, 1]), &certificates).unwrap();
        let endpoint = quinn::Endpoint::client(([127, 0, 0, 1], 0).into()).unwrap();
        let config =
            quic::client_config(tls::client_config(&roots, None).unwrap(), quic::NetworkPath::Loopback).unwrap();
        let address = native.local_addr().unwrap();
        let dial = || async {
            let connection = quic::connect(&endpoint, config.clone(), address, "localhost").await.unwrap();
            let mut client = NativeClient {
                stream: connection.open().await.unwrap(),
                last_correlation_id: 0,
                connection: Arc::new(connection.clone()),
            };
            let hello = Hello { version_min: 1, version_max: 1, client_name: "test".into() };
            assert_eq!(client.request(hello, None).await.message.kind(), Kind::Welcome);
            (client, connection)
        };

        let (mut client, connection) = dial().await;
        let mut poller = client.open_stream().await;
        poller.send(node.fetch_request(30_000, 0), None).await;
        assert_eq!(client.request(node.produce_request(0), Some(batch(100))).await.message.kind(), Kind::Produced);
        let fetched = poller.receive().await;
        assert_eq!(Batch::parse(fetched.body()).unwrap().count(), 100);

        let samples = highwater_protocol::wire::samples::samples();
        for message in &samples {
            let mut bytes = Frame::new(1, message.clone()).encode_without_body().to_vec();
            // Makes the encoded message's map declare one more field than it has.
            bytes[16] += 1;
            let (_, bad) = dial().await;
            let (mut send, _receive) = bad.quinn_connection().open_bi().await.unwrap();
            send.write_all(&bytes).await.unwrap();
            let reason = timeout(Duration::from_secs(10), bad.closed()).await.unwrap().0;
            assert!(reason.contains("failed to decode"), "{:?}: {reason}", message.kind());
        }
        let logged = node.gateway.clients().bad_input().logged();
        assert!(!logged.is_empty() && logged.iter().all(|line| line.1 == "test" && line.2.is_some()), "{logged:?}");
        assert_eq!(client.request(node.produce_request(0), Some(batch(1))).await.message.kind(), Kind::Produced);

        node.phases.advance_to(Phase::Closing);
        assert_eq!(connection.closed().await.0, "this node is shutting down");
        native.close().await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn fetch_is_rejected_before_its_deadline_when_no_memory_is_free_for_responses() {
    run_local(async {
        let node = test_node().await;
        let mut client = node.client().await;
        client.request(node.produce_request(0), Some(batch(3))).await;
        let pool = &node.gateway.pools().response;
        let _all = pool.try_acquire(pool.limit()).unwrap();
        let started = Instant::now();
        assert_eq!(client.request_error(node.fetch_request(1_000, 0), None).await.0, Code::Overloaded);
        assert!(started.elapsed() < Duration::from_secs(1), "{:?}", started.elapsed());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn broker_closes_connection_with_a_reason_when_client_subscribes_twice_on_one_stream() {
    run_local(async {
        let node = test_node().await;
        let client = node.client().await;
        let mut subscriber = client.open_stream().await;
        let subscribe = || api::Subscribe {
            partitions: vec![node.fetch_partition(0, 0)],
            records: 10,
            bytes: 1 << 20,
            filter: String::new(),
            accepts_gaps: false,
        };
        subscriber.send(subscribe(), None).await;
        subscriber.send(api::Unsubscribe::default(), None).await;
        assert_eq!(
            subscriber.receive().await.message.kind(),
            Kind::Done,
            "Unsubscribe should end the first subscription"
        );

        subscriber.send(subscribe(), None).await;
        subscriber.send(subscribe(), None).await;
        let reason = subscriber.stream.receiver.receive().await.unwrap_err().0;
        assert!(reason.contains("has a subscription"), "{reason}");
        let line = ("this process".into(), "test".into(), Some("Subscribe".into()), Some(1));
        assert_eq!(node.gateway.clients().bad_input().logged(), [line]);
        run_pending_tasks().await;
        assert_eq!(node.gateway.connections(), 0);
    })
    .await;
}
