//! Tests that send every Kafka request in every version truncated, oversized and corrupted.

use super::{KafkaClient, batch, fuzz, produce_body, run_local, run_pending_tasks, test_node};
use highwater_protocol::limits;
use tokio::{io::AsyncWriteExt, time::Instant};

/// Bytes of a request header with API key, version, correlation id and a null client id.
const HEADER_LEN: usize = 10;

#[tokio::test(start_paused = true)]
async fn broker_closes_connection_immediately_on_truncated_or_oversized_kafka_request() {
    run_local(async {
        let node = test_node().await;
        let started = Instant::now();
        for frame in fuzz::seeds() {
            for end in 0..frame.len() {
                let mut client = KafkaClient::new(&node);
                client.send_frame(&frame[..end]).await;
                assert_eq!(client.receive().await, None, "{frame:?} cut at {end}");
            }

            let max_len = if frame[1] == 0 { limits::FRAME_BODY_BYTES_MAX } else { limits::FRAME_MESSAGE_BYTES_MAX };
            let mut client = KafkaClient::new(&node);
            client.stream.write_all(&[&(max_len + 1).to_be_bytes(), &frame[..]].concat()).await.unwrap();
            assert_eq!(client.receive().await, None, "{frame:?}");
        }
        assert_eq!(started.elapsed().as_secs(), 0, "connections should close without a timeout");
    })
    .await;
}

/// Writes list lengths of 1 and of about 2^31 at every byte position of every request, followed by zeros or small
/// random bytes. Tries only a sample of these cases unless `HIGHWATER_EFFORT` is set.
#[tokio::test(start_paused = true)]
async fn corrupted_kafka_request_is_answered_if_and_only_if_it_can_be_decoded() {
    run_local(async {
        let node = test_node().await;
        let counts: [&[u8]; 4] = [&[0, 0, 0, 1], &[2], &[0x7f, 0xff, 0xff, 0xff], &[0x80, 0x80, 0x80, 0x80, 0x08]];
        let small = |byte: u8| [0, 0, 0, 0, 1, 1, 2, 2][usize::from(byte % 8)];
        let mut responses = 0;
        let mut case = 0;
        let stride = if highwater_raft::testing::search::is_exhaustive() { 1 } else { 23 };

        for seed in fuzz::seeds() {
            let key = i16::from(seed[1]);
            let version = i16::from(seed[3]);
            let decoder = fuzz::DECODERS.iter().find(|decoder| decoder.key == key).unwrap();
            for (at, count) in (HEADER_LEN..seed.len()).flat_map(|at| counts.map(|count| (at, count))) {
                for rest in [vec![0; 64], node.gateway.env().random_bytes().map(small).repeat(4)] {
                    case += 1;
                    if case % stride != 0 {
                        continue;
                    }

                    let frame = [&seed[..at], count, &rest].concat();
                    fuzz::fuzz_request(&frame);
                    let decodes = (decoder.reencode)(key, version, frame.clone().into()).is_some();
                    let mut client = KafkaClient::new(&node);
                    client.send_frame(&frame).await;
                    let has_response = client.receive().await.is_some();
                    // Produce with acks=0 has no response.
                    assert!(has_response == decodes || (key == 0 && decodes), "decodes: {decodes}, {frame:?}");
                    responses += usize::from(has_response);
                }
            }
        }

        assert!(responses > 100, "{responses}");
        run_pending_tasks().await;
        let pools = node.gateway.pools();
        assert_eq!((pools.produce.used(), pools.control.used(), pools.response.used()), (0, 0, 0));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn truncated_kafka_produce_request_appends_no_records() {
    run_local(async {
        let node = test_node().await;
        let mut client = KafkaClient::new(&node);
        let mut body = produce_body(-1, &batch(3));
        // The count of topics.
        body[11] = 2;
        client.send((0, 3), false, &body).await;
        assert_eq!(client.receive().await, None);
        run_pending_tasks().await;
        assert_eq!(KafkaClient::new(&node).fetch(Default::default(), "").await.high_watermark, 0);
    })
    .await;
}
