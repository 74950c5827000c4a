//! Tests of every kind of frame: encoding against golden files, tolerance of unknown fields, and handling of damaged
//! frames.
//!
//! `HIGHWATER_GOLDEN=write cargo test -p highwater-protocol wire::` writes files that are missing.

use super::{samples::*, *};
use crate::api::*;
use bytes::Bytes;
use highwater_raft::testing::{golden, golden_text};

fn encode(message: Message) -> Vec<u8> {
    Frame::new(0x0102_0304, message).encode_without_body().to_vec()
}

fn decode(bytes: &[u8]) -> Result<Frame, FrameError> {
    let header = Header::decode(bytes)?;
    Frame::decode(header, Bytes::copy_from_slice(&bytes[HEADER_LEN..]))
}

#[test]
fn wire_protocol_test_samples_include_every_message_kind() {
    let kinds: Vec<_> = samples().iter().map(Message::kind).collect();
    assert_eq!(kinds, Kind::ALL);
}

#[test]
fn frames_match_golden_files() {
    for message in samples() {
        let bytes = encode(message.clone());
        golden(&format!("wire/{:02}-{:?}.hex", message.kind() as u8, message.kind()), &bytes);
        assert_eq!(decode(&bytes).unwrap().message, message);
    }
    assert_eq!(VERSION, 1);
}

/// Returns the samples that have fields for filters and worker options, with those fields set.
fn extended_samples() -> Vec<Message> {
    let filter = || "region = 'eu'".to_owned();
    let extend = |mut message: Message| {
        match &mut message {
            Message::Fetch(fetch) => fetch.filter = filter(),
            Message::Fetched(fetched) => fetched.partitions[0].next_offset = Some(800),
            Message::Subscribe(subscribe) => subscribe.filter = filter(),
            Message::Delivery(delivery) => delivery.partition.next_offset = Some(800),
            Message::Acquire(acquire) => {
                acquire.options = AcquireOptions {
                    worker: "worker-1".into(),
                    request: 9,
                    abandoned: vec![8],
                    lease_ms: 60_000,
                    is_durable: true,
                    filter: filter(),
                    holds_suspect: true,
                    is_serial: true,
                    ..AcquireOptions::default()
                };
            }
            Message::Acquired(acquired) => {
                let partition = &mut acquired.partitions[0];
                partition.supports_options = true;
                partition.timeout_ms = 300_000;
                partition.uncharged = vec![(5, 7, 1)];
                partition.suspect = Some(Suspect { offset: 5, must_run_alone: true });
            }
            Message::Settle(settle) => settle.partitions[0].verdicts[0].1 = Verdict::Interrupt { delay_ms: 500 },
            Message::Renew(renew) => renew.partitions[0].running_alone = Some(5),
            Message::DescribeQueue(describe) => describe.filter = filter(),
            _ => return None,
        }
        Some(message)
    };
    samples().into_iter().filter_map(extend).collect()
}

#[test]
fn frames_with_filters_and_worker_options_match_golden_files() {
    for message in extended_samples() {
        let bytes = encode(message.clone());
        golden(&format!("wire/{:02}-{:?}-extended.hex", message.kind() as u8, message.kind()), &bytes);
        assert_eq!(decode(&bytes).unwrap().message, message);
    }
}

#[test]
fn frames_with_timed_leases_and_commits_match_golden_files() {
    for mut message in samples() {
        match &mut message {
            Message::Acquire(acquire) => {
                acquire.options = AcquireOptions { is_timed: true, discards_unmatched: true, ..Default::default() };
            }
            Message::Renew(renew) => renew.partitions[0].lease_ms = Some(30_000),
            Message::PurgeQueue(purge) => purge.is_commit = true,
            _ => continue,
        }

        let bytes = encode(message.clone());
        golden(&format!("wire/{:02}-{:?}-timed.hex", message.kind() as u8, message.kind()), &bytes);
        assert_eq!(decode(&bytes).unwrap().message, message);
    }
}

#[test]
fn frame_of_a_push_consumer_matches_golden_file() {
    for mut message in samples() {
        let Message::Acquire(acquire) = &mut message else { continue };
        let consumer = std::num::NonZeroU64::new(7);
        acquire.options = AcquireOptions { consumer, is_leaving: true, ..Default::default() };

        let bytes = encode(message.clone());
        golden("wire/43-Acquire-push.hex", &bytes);
        assert_eq!(decode(&bytes).unwrap().message, message);
    }
}

#[test]
fn frames_of_readers_that_accept_gaps_match_golden_files() {
    for mut message in samples() {
        match &mut message {
            Message::Fetch(fetch) => fetch.isolation = IsolationLevel::Committed,
            Message::Subscribe(subscribe) => subscribe.accepts_gaps = true,
            _ => continue,
        }

        let bytes = encode(message.clone());
        golden(&format!("wire/{:02}-{:?}-gaps.hex", message.kind() as u8, message.kind()), &bytes);
        assert_eq!(decode(&bytes).unwrap().message, message);
    }
}

/// Error codes must stay stable: their numbers are sent in error responses, and their names are labels of metrics.
#[test]
fn error_codes_match_golden_file() {
    let lines = Code::ALL.iter().map(|code| format!("{} {}\n", *code as u16, code.name()));
    golden_text("codes.txt", &lines.collect::<String>());
    // A code left out of the list would be read as another.
    let decodable = (0..=u16::MAX).filter(|n| u16::from(Code::from(*n)) == *n);
    assert_eq!(decodable.collect::<Vec<_>>(), (1..=Code::OutcomeUnknown as u16).collect::<Vec<_>>());
}

#[test]
fn wire_message_decoder_skips_unknown_fields() {
    for message in samples() {
        let mut encoded = encode(message.clone()).split_off(HEADER_LEN);
        assert_eq!(encoded[0] & 0xf0, 0x80, "messages must be maps of fewer than 15 fields");
        encoded[0] += 1;
        // "zz": [1, {"a": nil}], which no version knows.
        encoded.extend([0xa2, b'z', b'z', 0x92, 0x01, 0x81, 0xa1, b'a', 0xc0]);
        assert_eq!(Message::decode(message.kind(), &encoded), Ok(message));
    }
}

#[test]
fn truncated_frame_is_rejected_at_every_length() {
    for message in samples() {
        let kind = message.kind();
        let bytes = encode(message);
        let expected = bytes.len() - HEADER_LEN;
        for len in 0..bytes.len() {
            let error = decode(&bytes[..len]).unwrap_err().to_string();
            let expected_error = match len.checked_sub(HEADER_LEN) {
                None => format!("frame is truncated: got {len} of {HEADER_LEN} bytes"),
                Some(found) => format!("frame is truncated: got {found} of {expected} bytes"),
            };
            assert_eq!(error, expected_error, "{kind:?} truncated to {len} bytes");
        }

        // A truncated message whose header has the matching length: the map ends too early.
        for len in 0..bytes.len() - HEADER_LEN {
            let error = Message::decode(kind, &bytes[HEADER_LEN..HEADER_LEN + len]).unwrap_err();
            assert_eq!(error, format!("unexpected end of message after {len} bytes"), "{kind:?}");
        }
    }
}

#[test]
fn frame_decoder_does_not_panic_when_any_single_byte_is_corrupted() {
    for message in samples() {
        let bytes = encode(message);
        for position in 0..bytes.len() {
            for flip in [0x01, 0x80, 0xff] {
                let mut changed = bytes.clone();
                changed[position] ^= flip;
                let _ = decode(&changed);
            }
        }
    }
}

#[test]
fn wire_message_decoder_rejects_a_huge_declared_list_length_without_allocating_for_it() {
    // {"p": array of 2^32-1 elements}: the declared length must not be allocated.
    let mut encoded = vec![0x81, 0xa1, b'p', 0xdd, 0xff, 0xff, 0xff, 0xff];
    encoded.extend([0xc0; 4]);
    for kind in [Kind::Fetch, Kind::Fetched, Kind::ListOffsets, Kind::Unsubscribe] {
        assert!(Message::decode(kind, &encoded).is_err());
    }
}

#[test]
fn wire_message_decoder_rejects_invalid_topic_names() {
    for bad in ["", "..", "a/b", &"x".repeat(300)] {
        let mut encoded = vec![0x81, 0xa1, b'n', 0xda];
        encoded.extend(u16::try_from(bad.len()).unwrap().to_be_bytes());
        encoded.extend(bad.as_bytes());
        let error = Message::decode(Kind::DeleteTopic, &encoded).unwrap_err();
        assert!(error.to_string().contains("name"), "{error}");
    }
}
