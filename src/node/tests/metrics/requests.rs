//! Requests and their errors are counted by protocol, under the same labels.

use super::*;
use crate::testing::KafkaConnection;

#[test]
fn requests_and_errors_in_single_partitions_are_counted_for_each_protocol() {
    TestCluster::builder().nodes(1).seed(39).run(async |cluster| {
        let client = cluster.client().await;
        create_filled_topic(&client, ALPHA, &[0]).await;
        let topic = client.topic(&ALPHA).await.unwrap().id;
        let node = cluster.node(NodeId(1)).unwrap();

        let mut kafka = KafkaConnection::new(node.local_kafka(), ALPHA, 0);
        kafka.produce(batch("one").into_bytes(), -1, 1_000).await.unwrap();
        kafka.produce(Bytes::from_static(b"no batch at all"), -1, 1_000).await.unwrap_err();
        kafka.fetch(1, -1, 2_000).await.unwrap();
        kafka.fetch(9, -1, 0).await.unwrap_err();
        KafkaConnection::new(node.local_kafka(), BETA, 0).list_offset(-1, -1).await.unwrap_err();

        let mut native = connect_raw(&node).await;
        let produce = api::Produce { topic, partition: 0, ack: AckLevel::Quorum, timeout_ms: 0 };
        request(&mut native, produce.clone(), Some(batch("two").into_bytes())).await;
        request(&mut native, produce, Some(Bytes::from_static(b"no batch at all"))).await;
        for (partition, offset, wait_ms_max) in [(0, 2, 2_000), (7, 0, 0)] {
            let partitions = vec![api::FetchPartition { topic, partition, offset, bytes_max: 0, from_follower: false }];
            request(&mut native, api::Fetch { wait_ms_max, partitions, ..Default::default() }, None).await;
        }

        for protocol in ["kafka", "native"] {
            let labels = |request| format!("protocol=\"{protocol}\",request=\"{request}\"");
            let count = |request| series_values(&cluster, &format!("request_seconds_count{{{}}}", labels(request)));
            assert_eq!([count("produce"), count("fetch")], [[2], [2]], "{protocol}");

            let fetches =
                |le| series_values(&cluster, &format!("request_seconds_bucket{{le=\"{le}\",{}}}", labels("fetch")));
            assert_eq!([fetches("1.6384"), fetches("3.2768")], [[1], [2]], "one {protocol} fetch waited for 2 s");
        }

        let page = node.metrics();
        let mut errors: Vec<_> =
            page.lines().filter_map(|it| it.strip_prefix("highwater_request_errors_total")).collect();
        errors.sort_unstable();
        let expected = [
            r#"{protocol="kafka",request="fetch",error="offset_out_of_range"} 1"#,
            r#"{protocol="kafka",request="list_offsets",error="unknown_topic"} 1"#,
            r#"{protocol="kafka",request="produce",error="bad_batch"} 1"#,
            r#"{protocol="native",request="fetch",error="unknown_partition"} 1"#,
            r#"{protocol="native",request="produce",error="bad_batch"} 1"#,
        ];
        assert_eq!(errors, expected);
    });
}
