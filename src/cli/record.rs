//! Text forms of a record: a line with the key, a separator and the value; or a line of JSON, which `consume -o json`
//! prints and `produce --json` reads.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use highwater_client::{Delivery, Record};
use highwater_protocol::{batch::RecordHeader, types::TopicName};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, str::FromStr};

pub(super) const WHOLE_LINE_HINT: &str = "to store each line as it is, leave out --json";
const OVERRIDDEN_VALUE: &str = "value, which value_base64 overrides,";
/// Fields of `consume -o json` that describe a delivery. The first three give the record's former place.
const DELIVERY_FIELDS: [&str; 5] = ["topic", "partition", "offset", "attempt", "redelivered"];

/// The separator between key and value. Escapes such as `\t` work as in other tools.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Separator(pub(super) Bytes);

impl FromStr for Separator {
    type Err = !;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let escapes = [("\\t", "\t"), ("\\n", "\n"), ("\\r", "\r"), ("\\0", "\0"), ("\\\\", "\\")];
        let mut rest = text;
        let mut unescaped = String::with_capacity(text.len());
        while let Some(c) = rest.chars().next() {
            let escape = escapes.iter().find(|(escape, _)| rest.starts_with(escape));
            let (matched, replacement) = escape.copied().unwrap_or((&rest[..c.len_utf8()], &rest[..c.len_utf8()]));
            unescaped.push_str(replacement);
            rest = &rest[matched.len()..];
        }
        Ok(Self(unescaped.into()))
    }
}

impl Separator {
    /// Splits a line into key and value; `None` if it lacks the separator.
    pub(super) fn split(&self, line: &Bytes) -> Option<(Bytes, Bytes)> {
        let len = self.0.len();
        let at = (len > 0).then(|| line.windows(len).position(|window| window == self.0)).flatten()?;
        Some((line.slice(..at), line.slice(at + len..)))
    }
}

/// A consumed record, as `consume -o json` prints it.
#[derive(Serialize)]
pub(super) struct JsonOutputRecord<'a> {
    topic: &'a str,
    partition: u32,
    offset: u64,
    timestamp: i64,
    key: Option<String>,
    /// The key's exact bytes in base64, if they are not text; `key` then shows only an approximation.
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    headers: Vec<JsonHeader>,
    attempt: u32,
    redelivered: bool,
}

/// A record header in JSON. Headers are listed in the order that they have in the record.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonHeader {
    name: String,
    #[serde(deserialize_with = "Option::deserialize")]
    value: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
}

impl<'a> From<&'a Delivery> for JsonOutputRecord<'a> {
    fn from(record: &'a Delivery) -> Self {
        let (key, key_base64) = to_text_and_base64(record.key.as_ref());
        let (value, value_base64) = to_text_and_base64(record.value.as_ref());
        let headers = record.headers.iter().map(|header| {
            let (value, value_base64) = to_text_and_base64(header.value.as_ref());
            JsonHeader { name: header.name.clone(), value, value_base64 }
        });

        Self {
            topic: record.topic.as_str(),
            partition: record.partition,
            offset: record.offset,
            timestamp: record.timestamp,
            key,
            key_base64,
            value,
            value_base64,
            headers: headers.collect(),
            attempt: record.attempt,
            redelivered: record.redelivered,
        }
    }
}

/// Converts bytes to text. Bytes that are not valid UTF-8 are converted lossily, and also returned in base64.
fn to_text_and_base64(bytes: Option<&Bytes>) -> (Option<String>, Option<String>) {
    let Some(bytes) = bytes else { return (None, None) };
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text.into()), None),
        Err(_) => (Some(String::from_utf8_lossy(bytes).into_owned()), Some(STANDARD.encode(bytes))),
    }
}

/// The fields read from a JSON line.
#[derive(Deserialize)]
struct JsonInputRecord {
    key: Option<String>,
    key_base64: Option<String>,
    /// The record's value. It may be null, but the field is required: a line without it is not meant as a record.
    #[serde(deserialize_with = "Option::deserialize")]
    value: Option<String>,
    value_base64: Option<String>,
    #[serde(default)]
    headers: Vec<JsonHeader>,
    timestamp: Option<i64>,
    dedup_id: Option<String>,
    #[serde(flatten)]
    others: BTreeMap<String, serde_json::Value>,
}

/// Parses a line of JSON into a record. Also returns the fields that are not used although they may be the user's own.
pub(super) fn parse_json(topic: &TopicName, line: &[u8]) -> Result<(Record, Vec<&'static str>), String> {
    let invalid =
        |error: &dyn std::fmt::Display| format!("invalid record, expected the format of `consume -o json`: {error}");
    if line.trim_ascii_start().starts_with(b"[") {
        return Err(invalid(&"found a JSON array instead of one record per line; convert it with `jq -c '.[]'`"));
    }

    let input: JsonInputRecord = serde_json::from_slice(line).map_err(|error| match error.is_eof() {
        true => invalid(&format!("{error}; each record must be on one line, as `jq -c .` prints it")),
        false => invalid(&error),
    })?;
    let unknown: Vec<_> =
        input.others.keys().filter(|name| !DELIVERY_FIELDS.contains(&name.as_str())).take(10).collect();
    if !unknown.is_empty() {
        return Err(invalid(&format!("the fields {unknown:?} would be lost; {WHOLE_LINE_HINT}")));
    }
    let is_present = |name: &&str| input.others.contains_key(*name);
    let has_usual_type = |(name, value): (&String, &serde_json::Value)| match name.as_str() {
        "topic" => value.is_string(),
        "redelivered" => value.is_boolean(),
        _ => value.is_u64(),
    };
    let is_consumed_record = DELIVERY_FIELDS[..3].iter().all(is_present) && input.others.iter().all(has_usual_type);
    let mut unused: Vec<_> =
        DELIVERY_FIELDS.into_iter().filter(|name| !is_consumed_record && is_present(name)).collect();

    let mut decode = |field, text: Option<String>, base64: Option<String>| {
        let Some(base64) = base64 else { return Ok(text.map(Bytes::from)) };
        let decoded = STANDARD.decode(base64).map_err(|error| invalid(&error))?;
        if text.is_some_and(|text| !text.is_empty() && text != String::from_utf8_lossy(&decoded)) {
            unused.push(field);
        }
        Ok::<_, String>(Some(decoded.into()))
    };

    let mut record = Record::new(topic.clone(), Bytes::new());
    record.key = decode("key, which key_base64 overrides,", input.key, input.key_base64)?;
    record.value = decode(OVERRIDDEN_VALUE, input.value, input.value_base64)?;
    record.timestamp = input.timestamp;
    for JsonHeader { name, value, value_base64 } in input.headers {
        record.headers.push(RecordHeader { name, value: decode(OVERRIDDEN_VALUE, value, value_base64)? });
    }
    if input.dedup_id.as_deref() == Some("") {
        return Err(invalid(&"dedup_id is empty; leave it out for a record without an id"));
    }
    Ok((input.dedup_id.into_iter().fold(record, Record::dedup_id), unused))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delivery(key: Option<&'static [u8]>, value: Option<&'static [u8]>, headers: Vec<RecordHeader>) -> Delivery {
        let key = key.map(Bytes::from_static);
        let value = value.map(Bytes::from_static);
        let topic = "orders".parse().unwrap();
        let leader_epoch = 1;
        let attempt = 1;
        let redelivered = false;
        Delivery {
            topic,
            partition: 2,
            offset: 17,
            timestamp: 5,
            key,
            value,
            headers,
            leader_epoch,
            attempt,
            redelivered,
        }
    }

    #[test]
    fn cli_produce_splits_line_into_key_and_value_at_the_first_separator() {
        let split = |line: &'static str, separator: &str| {
            separator.parse::<Separator>().unwrap().split(&Bytes::from_static(line.as_bytes()))
        };
        assert_eq!(split("a:b:c", ":"), Some(("a".into(), "b:c".into())));
        assert_eq!(split(":b", ":"), Some(("".into(), "b".into())));
        assert_eq!(split("abc", ":"), None);
        assert_eq!(split("a:b", ""), None);
        assert_eq!(split("a\tb", "\\t"), Some(("a".into(), "b".into())));
        assert_eq!(split("a\\tb", "\\\\t"), Some(("a".into(), "b".into())), "an escaped backslash is literal");
        assert_eq!(split("a\\|b", "\\|"), Some(("a".into(), "b".into())));
    }

    #[test]
    fn record_printed_as_json_by_cli_consume_is_parsed_back_by_cli_produce() {
        let null_header = RecordHeader { name: "trace".into(), value: None };
        let headers = vec![RecordHeader::new("trace", "7"), RecordHeader::new("raw", &b"\xff\x00"[..]), null_header];
        for (key, value, headers) in [
            (Some(&b"anna"[..]), Some(&b"caf\xc3\xa9"[..]), headers),
            (Some(b"caf\xe9"), Some(b"\x00\xff"), Vec::new()),
            (Some(b""), Some(b""), Vec::new()),
            (None, None, Vec::new()),
        ] {
            let original = delivery(key, value, headers);
            let line = serde_json::to_vec(&JsonOutputRecord::from(&original)).unwrap();
            let (parsed, unused_fields) = parse_json(&"copy".parse().unwrap(), &line).unwrap();
            assert!(unused_fields.is_empty(), "{unused_fields:?}");
            assert_eq!(
                (&parsed.key, &parsed.value, &parsed.headers),
                (&original.key, &original.value, &original.headers)
            );
            assert_eq!((parsed.topic.as_str(), parsed.partition, parsed.timestamp), ("copy", None, Some(5)));
        }
    }

    #[test]
    fn cli_json_output_shows_non_utf8_key_as_both_lossy_text_and_base64() {
        let latin1 = [&b"caf\xe9"[..], b"caf\xe8"].map(|key| delivery(Some(key), Some(b"x"), Vec::new()));
        let lines = latin1.each_ref().map(|record| serde_json::to_string(&JsonOutputRecord::from(record)).unwrap());
        insta::assert_snapshot!(lines.join("\n"), @r#"
        {"topic":"orders","partition":2,"offset":17,"timestamp":5,"key":"caf�","key_base64":"Y2Fm6Q==","value":"x","headers":[],"attempt":1,"redelivered":false}
        {"topic":"orders","partition":2,"offset":17,"timestamp":5,"key":"caf�","key_base64":"Y2Fm6A==","value":"x","headers":[],"attempt":1,"redelivered":false}
        "#);
    }

    #[test]
    fn cli_produce_rejects_or_names_each_json_field_that_it_does_not_store() {
        let parse = |line: &str| parse_json(&"orders".parse().unwrap(), line.as_bytes()).map(|(_, unused)| unused);
        assert!(
            parse(r#"{"sensor":"boiler","value":"21.5","unit":"C"}"#).unwrap_err().contains(r#"["sensor", "unit"]"#)
        );
        assert!(
            parse(r#"{"value":"","headers":[{"name":"a","value":"b","type":"c"}]}"#).unwrap_err().contains("`type`")
        );
        assert!(parse(r#"{"value":"a","value":"b"}"#).unwrap_err().contains("duplicate field"));
        assert_eq!(parse(r#"{"topic":"weather","offset":0.5,"value":"21.5"}"#), Ok(vec!["topic", "offset"]));
        assert_eq!(parse(r#"{"topic":"a","partition":"north","offset":1,"value":"2"}"#).unwrap().len(), 3);
        assert_eq!(parse(r#"{"value":"edited","value_base64":"/w=="}"#).unwrap().len(), 1);
    }

    #[test]
    fn cli_produce_explains_why_a_json_input_line_is_invalid() {
        let parse_error = |line: &str| parse_json(&"orders".parse().unwrap(), line.as_bytes()).unwrap_err();
        assert!(parse_error("anna:1").contains("`consume -o json`"), "{}", parse_error("anna:1"));
        assert!(parse_error(r#"["key",null,"value"]"#).contains("found a JSON array"));
        assert!(parse_error("{").contains("each record must be on one line"));
        assert!(parse_error(r#"{"key":"anna"}"#).contains("missing field `value`"));
        assert!(parse_error(r#"{"value":{"id":1}}"#).contains("expected a string"));
        assert!(parse_error(r#"{"value":null,"value_base64":"?"}"#).contains("`consume -o json`"));
    }
}
