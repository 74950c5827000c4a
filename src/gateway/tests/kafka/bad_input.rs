//! Tests that send every Kafka request in every version truncated, oversized and corrupted.

use super::{Client, batch, fuzz, local, produce, settle, world};
use crate::limits;
use tokio::{io::AsyncWriteExt, time::Instant};

/// Bytes of a request header with API key, version, correlation id and a null client id.
const HEADER_LEN: usize = 10;

#[tokio::test(start_paused = true)]
async fn truncated_and_oversized_requests_close_their_connection_at_once() {
    local(async {
        let world = world().await;
        let begun = Instant::now();
        for frame in fuzz::seeds() {
            for end in 0..frame.len() {
                let mut client = Client::new(&world);
                client.send_frame(&frame[..end]).await;
                assert_eq!(client.receive().await, None, "{frame:?} cut at {end}");
            }

            let most = if frame[1] == 0 { limits::FRAME_BODY_BYTES_MAX } else { limits::FRAME_HEAD_BYTES_MAX };
            let mut client = Client::new(&world);
            client.stream.write_all(&[&(most + 1).to_be_bytes(), &frame[..]].concat()).await.unwrap();
            assert_eq!(client.receive().await, None, "{frame:?}");
        }
        assert_eq!(begun.elapsed().as_secs(), 0, "connections should close without a timeout");
    })
    .await;
}

/// Writes list lengths of 1 and of about 2^31 at every byte position of every request, followed by zeros or small
/// random bytes. Tries only a sample of these cases unless `HIGHWATER_EXHAUSTIVE` is set.
#[tokio::test(start_paused = true)]
async fn a_damaged_request_is_answered_if_and_only_if_it_decodes() {
    local(async {
        let world = world().await;
        let counts: [&[u8]; 4] = [&[0, 0, 0, 1], &[2], &[0x7f, 0xff, 0xff, 0xff], &[0x80, 0x80, 0x80, 0x80, 0x08]];
        let small = |byte: u8| [0, 0, 0, 0, 1, 1, 2, 2][usize::from(byte % 8)];
        let mut answered = 0;
        let mut case = 0;
        let stride = if std::env::var_os("HIGHWATER_EXHAUSTIVE").is_some() { 1 } else { 23 };

        for seed in fuzz::seeds() {
            let key = i16::from(seed[1]);
            let version = i16::from(seed[3]);
            let decoder = fuzz::DECODERS.iter().find(|decoder| decoder.key == key).unwrap();
            for (at, count) in (HEADER_LEN..seed.len()).flat_map(|at| counts.map(|count| (at, count))) {
                for rest in [vec![0; 64], world.gateway.0.env.random_bytes().map(small).repeat(4)] {
                    case += 1;
                    if case % stride != 0 {
                        continue;
                    }

                    let frame = [&seed[..at], count, &rest].concat();
                    fuzz::request(&frame);
                    let decodes = (decoder.recode)(key, version, frame.clone().into()).is_some();
                    let mut client = Client::new(&world);
                    client.send_frame(&frame).await;
                    let is_answered = client.receive().await.is_some();
                    // Produce with acks=0 has no response.
                    assert!(is_answered == decodes || (key == 0 && decodes), "decodes: {decodes}, {frame:?}");
                    answered += usize::from(is_answered);
                }
            }
        }

        assert!(answered > 100, "{answered}");
        settle().await;
        let pools = world.gateway.pools();
        assert_eq!((pools.produce.taken(), pools.control.taken(), pools.response.taken()), (0, 0, 0));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_produce_that_ends_early_appends_nothing() {
    local(async {
        let world = world().await;
        let mut client = Client::new(&world);
        let mut body = produce(-1, &batch(3));
        // The count of topics.
        body[11] = 2;
        client.send((0, 3), false, &body).await;
        assert_eq!(client.receive().await, None);
        settle().await;
        assert_eq!(Client::new(&world).fetch(Default::default(), "").await.high_watermark, 0);
    })
    .await;
}
