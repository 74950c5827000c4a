//! The tests that each transport must pass. The parent module has its `connected_pair`.

use super::*;

#[tokio::test]
async fn stream_delivers_frames_of_any_size_intact_and_in_order() {
    let pair = connected_pair().await;
    let mut client = pair.client.open().await.unwrap();
    let sizes = [0_usize, 1, 15, 16 << 10, 100, 3 << 20, 7];
    let frames: Vec<_> = (0_u32..)
        .zip(sizes)
        .map(|(n, len)| {
            let parts = vec![Bytes::from(vec![u8::try_from(n).unwrap(); len / 2]), Bytes::from(vec![9; len - len / 2])];
            Frame::new(n, Produced::default()).with_body(parts)
        })
        .collect();

    let sent = frames.clone();
    let (_, received) = tokio::join!(async { client.sender.send(sent).await.unwrap() }, async {
        let mut server = pair.server.accept().await.unwrap();
        let mut received = Vec::new();
        for _ in 0..sizes.len() {
            received.push(server.receiver.receive().await.unwrap());
        }
        server.sender.send(vec![Frame::new(99, Done {})]).await.unwrap();
        received
    });

    for (sent, received) in frames.iter().zip(&received) {
        assert_eq!(
            (sent.correlation_id, &sent.message, sent.body()),
            (received.correlation_id, &received.message, received.body())
        );
    }
    assert_eq!(client.receiver.receive().await.unwrap().correlation_id, 99);
}

#[tokio::test]
async fn message_size_limit_is_higher_for_responses_than_requests() {
    let large_hello = || Hello { client_name: "x".repeat(2 << 20), ..Hello::default() };
    let pair = connected_pair().await;
    let mut client = pair.client.open().await.unwrap();
    client.sender.send(vec![Frame::new(1, Hello::default())]).await.unwrap();
    let mut server = pair.server.accept().await.unwrap();
    server.receiver.receive().await.unwrap();

    let (sent, received) =
        tokio::join!(server.sender.send(vec![Frame::new(2, large_hello())]), client.receiver.receive());
    assert_eq!((sent, received.unwrap().message), (Ok(()), large_hello().into()));
    let (_, rejected) = tokio::join!(client.sender.send(vec![Frame::new(3, large_hello())]), server.receiver.receive());
    assert!(rejected.unwrap_err().0.contains("the limit is 1048576"));
}

#[tokio::test]
async fn stream_loses_no_data_when_a_receive_is_cancelled_mid_frame() {
    let pair = connected_pair().await;
    let (mut send, _receive) = pair.client.open_bytes().await.unwrap();
    let frame = Frame::new(5, Produced::default()).with_body(vec![Bytes::from(vec![3; 1000])]);
    let bytes: Vec<u8> = encode_chunks(vec![frame.clone()]).concat();
    write_all(&mut send, &bytes[..20]).await;
    let mut server = pair.server.accept().await.unwrap();

    let early = tokio::time::timeout(Duration::from_millis(50), server.receiver.receive()).await;
    assert!(early.is_err(), "a partial frame must not be returned");

    write_all(&mut send, &bytes[20..]).await;
    assert_eq!(server.receiver.receive().await.unwrap(), frame);
}

#[tokio::test]
async fn receiving_a_partial_frame_times_out_only_when_data_stops_arriving() {
    let pair = connected_pair().await;
    let (mut send, _receive) = pair.client.open_bytes().await.unwrap();
    let frame = Frame::new(5, Produced::default()).with_body(vec![Bytes::from(vec![3; 1000])]);
    let bytes: Vec<u8> = encode_chunks(vec![frame.clone()]).concat();
    write_all(&mut send, &bytes[..20]).await;

    let (_, stream) = pair.server.accept_bytes().await.unwrap();
    let mut server = Receiver::new(Side::Node, stream);
    server.stall_timeout = Duration::from_secs(3600);
    let dropped = tokio::time::timeout(Duration::from_millis(50), server.receive()).await;
    assert!(dropped.is_err(), "a partial frame must not be returned");

    write_all(&mut send, &bytes[20..40]).await;
    while server.progress().0 < 40 {
        let _ = tokio::time::timeout(Duration::from_millis(1), server.receive()).await;
    }

    (server.stall_timeout, server.stall) = (Duration::ZERO, None);
    let reason = format!("read timed out: no data for 0 s after 40 of {} bytes of a frame", bytes.len());
    let result = tokio::time::timeout(Duration::from_secs(30), server.receive()).await;
    assert_eq!(result.expect("receive should fail once the frame stalls").unwrap_err().0, reason);
    assert_eq!(pair.client.closed().await.0, reason);
}

/// A slow reader receives the start of a frame along with the previous frame; the stall timeout must not count from
/// that moment.
#[tokio::test]
async fn read_timeout_for_a_partial_frame_excludes_time_before_the_receiver_began_reading_it() {
    let pair = connected_pair().await;
    let (mut send, _receive) = pair.client.open_bytes().await.unwrap();
    let frame = Frame::new(5, Produced::default());
    let bytes = [frame.encode_without_body(), frame.encode_without_body()].concat();
    write_all(&mut send, &bytes[..bytes.len() - 1]).await;
    let (_, stream) = pair.server.accept_bytes().await.unwrap();
    let mut server = Receiver::new(Side::Node, stream);
    assert_eq!(server.receive().await.unwrap(), frame);

    server.last_received_at -= READ_STALL_TIMEOUT;
    let result = tokio::time::timeout(Duration::from_millis(50), server.receive()).await;
    assert!(result.is_err(), "{result:?}");

    write_all(&mut send, &bytes[bytes.len() - 1..]).await;
    assert_eq!(server.receive().await.unwrap(), frame);
}

#[tokio::test]
async fn cancelling_a_send_mid_frame_resets_its_stream_but_keeps_the_connection_usable() {
    let pair = connected_pair().await;
    let mut client = pair.client.open().await.unwrap();
    let large = Frame::new(1, Produced::default()).with_body(vec![Bytes::from(vec![1; 8 << 20])]);
    let dropped = tokio::time::timeout(Duration::from_millis(100), client.sender.send(vec![large])).await;
    assert!(dropped.is_err(), "send should block on the full flow-control window");
    drop(client);

    let mut aborted = pair.server.accept().await.unwrap();
    aborted.receiver.receive().await.unwrap_err();

    let mut client = pair.client.open().await.unwrap();
    let small = Frame::new(2, Done {});
    client.sender.send(vec![small.clone()]).await.unwrap();
    let mut server = pair.server.accept().await.unwrap();
    assert_eq!(server.receiver.receive().await.unwrap(), small);
}

#[tokio::test]
async fn peer_that_stops_reading_is_disconnected() {
    let pair = connected_pair().await;
    let (stream, _receive) = pair.client.open_bytes().await.unwrap();
    let mut client = Sender::new(stream);
    client.stall_timeout = Duration::ZERO;
    let large = Frame::new(1, Produced::default()).with_body(vec![Bytes::from(vec![1; 16 << 20])]);
    let reason = "write timed out: peer read nothing for 0 s";
    assert_eq!(client.send(vec![large]).await, Err(StreamClosed(reason.into())));
    pair.server.closed().await;
}

#[tokio::test]
async fn receiver_discards_a_frame_that_fails_admission_and_reads_the_next_one_intact() {
    let pair = connected_pair().await;
    let mut client = pair.client.open().await.unwrap();
    let large = Frame::new(1, Produced::default()).with_body(vec![Bytes::from(vec![1; 1 << 20])]);
    let small = Frame::new(2, Produced::default()).with_body(vec![Bytes::from(vec![2; 10])]);
    let sent = vec![large, small.clone()];

    tokio::join!(async { client.sender.send(sent).await.unwrap() }, async {
        let mut server = pair.server.accept().await.unwrap();
        server.receiver.set_gate(Box::new(|header, _| header.body_len < 1000));
        assert_eq!(server.receiver.receive().await.unwrap(), Frame::new(1, Done {}));
        assert_eq!(server.receiver.receive().await.unwrap(), small);
    });
}

#[tokio::test]
async fn receiver_rechecks_admission_as_a_frame_arrives_and_can_reject_it_midway() {
    let pair = connected_pair().await;
    let mut client = pair.client.open().await.unwrap();
    let large = Frame::new(1, Produced::default()).with_body(vec![Bytes::from(vec![1; 1 << 20])]);
    let small = Frame::new(2, Produced::default()).with_body(vec![Bytes::from(vec![2; 10])]);
    let sent = vec![large, small.clone()];

    tokio::join!(async { client.sender.send(sent).await.unwrap() }, async {
        let mut server = pair.server.accept().await.unwrap();
        let checked = Arc::new(parking_lot::Mutex::new(Vec::new()));
        let recorded = checked.clone();
        server.receiver.set_gate(Box::new(move |_, bytes| {
            recorded.lock().push(bytes.clone());
            bytes.end < 300_000
        }));
        assert_eq!(server.receiver.receive().await.unwrap(), Frame::new(1, Done {}));
        assert_eq!(server.receiver.receive().await.unwrap(), small);

        let checked = checked.lock();
        let (large_ranges, small_ranges) = checked.split_at(checked.len() - 1);
        assert_eq!((large_ranges[0].clone(), small_ranges[0].start), (0..INITIAL_BUFFER_BYTES, 0));
        assert!(
            large_ranges.windows(2).all(|window| window[0].end == window[1].start),
            "each byte must be checked exactly once: {large_ranges:?}"
        );
    });
}

#[tokio::test]
async fn closing_a_connection_sends_the_reason_to_the_peer() {
    let pair = connected_pair().await;
    let mut client = pair.client.open().await.unwrap();
    client.sender.send(vec![Frame::new(0, Hello::default())]).await.unwrap();
    let _server = pair.server.accept().await.unwrap();
    pair.server.close("this node is shutting down");
    assert_eq!(client.receiver.receive().await.unwrap_err().0, "this node is shutting down");
}

#[tokio::test]
async fn malformed_frame_closes_connection_with_reason() {
    let oversized = |position: usize| {
        let mut bytes = Frame::new(0, Done {}).encode_without_body().to_vec();
        bytes[position..position + 4].copy_from_slice(&(1_u32 << 31).to_be_bytes());
        bytes
    };
    let cases: [(Vec<u8>, &str); 6] = [
        (vec![7; 64], "unsupported frame version 7: expected 1"),
        (vec![1, 250, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0], "unknown frame kind 250"),
        (oversized(8), "frame message is too large: 2147483648 bytes, the limit is 1048576"),
        (oversized(12), "frame body is too large: 2147483648 bytes, the limit is 67108864"),
        (vec![1, Kind::Hello as u8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0xc1], "failed to decode Hello message"),
        (vec![1, Kind::Hello as u8, 0, 0, 0], "frame is truncated: got 5 of 16 bytes"),
    ];

    for (bytes, reason) in cases {
        let pair = connected_pair().await;
        let (mut send, _receive) = pair.client.open_bytes().await.unwrap();
        write_all(&mut send, &bytes).await;
        drop(send);

        let mut server = pair.server.accept().await.unwrap();
        let error = server.receiver.receive().await.unwrap_err();
        assert!(error.0.starts_with(reason), "{}", error.0);
        assert!(pair.client.closed().await.0.starts_with(reason));
    }
}

#[tokio::test]
async fn unread_stream_holds_up_no_other_once_the_receive_window_is_widened() {
    let pair = connected_pair().await;
    let large =
        Frame::new(1, Produced::default()).with_body(vec![Bytes::from(vec![7; STREAM_WINDOW as usize - 1_024])]);

    // These streams fill the connection's first window.
    let mut held = Vec::new();
    for _ in 0..=CONNECTION_WINDOW / STREAM_WINDOW {
        assert!(pair.server.widen_receive_window());
        let mut client = pair.client.open().await.unwrap();
        client.sender.send(vec![large.clone()]).await.unwrap();
        let mut server = pair.server.accept().await.unwrap();
        assert_eq!(server.receiver.peek_header().await.unwrap().unwrap().kind, Kind::Produced);
        held.push((client, server));
    }

    let mut client = pair.client.open().await.unwrap();
    client.sender.send(vec![Frame::new(2, Done {})]).await.unwrap();
    assert_eq!(pair.server.accept().await.unwrap().receiver.receive().await.unwrap().correlation_id, 2);
    assert!(held[0].1.receiver.receive().await.unwrap() == large, "a peeked frame should arrive intact");
}
