use super::*;
use crate::amqp::protocol::codec::{Reader, Writer};
use proptest::{collection::vec, prelude::*, sample::Index};

#[test]
fn values_have_the_encodings_of_the_specification() {
    let long_text = "x".repeat(256);
    let cases = [
        (Value::Null, "40".into()),
        (Value::Boolean(true), "41".into()),
        (Value::Uint(0), "43".into()),
        (Value::Uint(255), "52ff".into()),
        (Value::Uint(256), "7000000100".into()),
        (Value::Ulong(1 << 32), "800000000100000000".into()),
        (Value::Int(-1), "54ff".into()),
        (Value::Long(128), "810000000000000080".into()),
        (Value::Short(-2), "61fffe".into()),
        (Value::Float(1.0), "723f800000".into()),
        (Value::Timestamp(1), "830000000000000001".into()),
        (Value::Opaque(0x73, b"\0\0\0a"), "7300000061".into()),
        (Value::Symbol("a"), "a30161".into()),
        (Value::String(&long_text), format!("b100000100{}", "78".repeat(256))),
    ];
    for (value, encoded) in cases {
        let mut writer = Writer::default();
        writer.put(&value);
        assert_eq!(writer.0, hex(&encoded), "{value:?}");
        assert_eq!(Reader::new(&writer.0).value(), Ok(value));
    }
}

#[test]
fn frame_with_extended_header_symbolic_descriptor_and_wide_list_decodes() {
    let name: String = "amqp:detach:list".bytes().map(|byte| format!("{byte:02x}")).collect();
    let frame = hex(&format!("03 00 0007 ffffffff  00 a310{name} d0 0000000b 00000002 7000000003 5601"));
    let detach = Detach { handle: 3, closed: true, error: None };
    assert_eq!(Frame::decode(frame), Ok(Frame::new(7, Performative::Detach(detach))));
}

#[test]
fn sizes_and_counts_beyond_the_frame_are_errors() {
    let opens = [
        "d0 ffffffff 00000001 40",
        "d0 00000005 ffffffff 40",
        "c0 06 01 b1 ffffffff",
        // Offered capabilities: an array of 2³² − 1 elements without bytes.
        "c0 13 08 a100 404040404040 f0 00000005 ffffffff 40",
        // Properties: a map with a key and no value.
        "c0 0f 0a a100 4040404040404040 c1 02 01 40",
    ];
    for open in opens {
        let error = Frame::decode(hex(&format!("02000000 005310 {open}"))).unwrap_err();
        assert_eq!(error.condition, condition::DECODE_ERROR, "{open}");
    }
    for frame in ["02", "01000000", "ff000000", "02010000"] {
        assert_eq!(Frame::decode(hex(frame)).unwrap_err().condition, condition::FRAMING_ERROR, "{frame}");
    }
}

#[test]
fn deeply_nested_values_need_no_stack() {
    const DEPTH: u32 = 100_000;
    let prefix = |level: u32| [&[0xd0][..], &(9 * level + 5).to_be_bytes(), &[0, 0, 0, 1]].concat();
    let lists: Vec<_> = (0..DEPTH).rev().flat_map(prefix).chain([0x40]).collect();
    let descriptors = [vec![0; DEPTH as usize], vec![0x40; DEPTH as usize + 1]].concat();

    for nested in [&lists, &descriptors] {
        assert_eq!(Reader::new(nested).encoded(), Ok(&nested[..]));
    }
    let properties = Fields::default().with("deep", Reader::new(&lists).value().unwrap());
    let frame = Frame::new(0, Performative::Open(Box::new(Open { properties, ..Open::default() })));
    assert_eq!(Frame::decode(frame.to_bytes().slice(4..)), Ok(frame));
}

#[test]
fn unknown_filters_are_not_echoed() {
    // A source whose filter set is {"a": 0x99("x"), "s": selector("y")}.
    let filters = "c1 1a 04 a30161 005399 a10178 a30173 0080 0000468c00000004 a10179";
    let source = hex(&format!("005328 c0 24 08 40404040404040 {filters}"));
    let source = Source::decode(Reader::new(&source).value().unwrap()).unwrap();
    assert_eq!(source, Source { selector: Some(Selector { name: "s".into(), text: "y".into() }), ..Source::default() });
}

#[test]
fn declare_with_a_global_id_is_not_implemented() {
    assert_eq!(Control::decode(&hex("005370 45 005377 005331 45")), Ok(Control::Declare));
    let error = Control::decode(&hex("005377 005331 c0 03 01 a000")).unwrap_err();
    assert_eq!(error.condition, condition::NOT_IMPLEMENTED);
}

proptest! {
    #[test]
    fn damaged_frames_are_rejected_or_round_trip(seed: Index, damage in vec(any::<(Index, u8)>(), 0..4)) {
        let mut frame = seed.get(&fuzz::frame_seeds()).clone();
        for (position, byte) in damage {
            *position.get_mut(&mut frame) = byte;
        }
        fuzz::frame(&frame);
    }
}
