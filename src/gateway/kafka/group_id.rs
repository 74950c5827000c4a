//! Mapping of Kafka's group ids, which may be any text, to native group names, which have only letters, digits, `.`,
//! `_` and `-`.
//!
//! An id that is a valid name is that name. Any other is escaped: `billing:eu` is `kafka--billing_3aeu` for native
//! clients. If the result is too long for a name, its end is replaced by a digest of the id. The mapping must never
//! change, or groups would lose their offsets.

use highwater_protocol::types::{
    GroupName,
    kafka_group::{DIGEST_MARKER, acl_name},
};

pub(crate) use highwater_protocol::types::kafka_group::parse_group_id as parse;

/// Maximum length of an id that a coordinator stores, in bytes. A group with a longer one is listed by its name.
const STORED_ID_BYTES_MAX: usize = 1_024;

/// Returns a Kafka group id that [`parse`] turns into this name: the original one, unless the name was shortened.
pub(super) fn from_group_name(name: &GroupName) -> String {
    let id = acl_name(name.as_str());
    if parse(&id).is_ok_and(|parsed| parsed == *name) { id.into_owned() } else { name.to_string() }
}

/// Returns the id if its group's coordinator should store it, because it cannot be derived from `name`.
pub(super) fn id_to_store(id: &str, name: &GroupName) -> Option<String> {
    let is_shortened = name.as_str() != id && name.as_str().contains(DIGEST_MARKER);
    (is_shortened && id.len() <= STORED_ID_BYTES_MAX).then(|| id.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kafka_group_id_is_unchanged_after_conversion_to_internal_group_name_and_back() {
        for id in ["a_b", "a b_c", "zähler/1", "..", "kafka--a", "kafka--_4", "kafka--_41", "kafka--_ff", "kafka--"] {
            assert_eq!(from_group_name(&parse(id).unwrap()), id);
        }
        assert_eq!(parse("a_b").unwrap().as_str(), "a_b");
        assert_eq!(parse("billing:eu").unwrap().as_str(), "kafka--billing_3aeu");
        assert!(parse("").is_err());
    }

    #[test]
    fn long_kafka_group_ids_get_distinct_and_stable_names() {
        let ids = ["g".repeat(250), "g".repeat(300), "g".repeat(32_767), ":".repeat(100), "订单".repeat(14)];
        let names: std::collections::BTreeSet<_> = ids.iter().map(|id| parse(id).unwrap()).collect();
        assert_eq!(names.len(), ids.len());
        assert!(names.iter().all(|name| parse(&from_group_name(name)).unwrap() == *name));

        let expected = format!("kafka--{}_x1512a6f6db80f3445f2af5598dc02ace", "g".repeat(208));
        assert_eq!(parse(&ids[1]).unwrap().as_str(), expected);
    }

    #[test]
    fn acls_know_a_group_by_its_kafka_id_or_by_the_start_of_a_long_one() {
        let known_as = |id: &str| acl_name(parse(id).unwrap().as_str()).into_owned();
        assert_eq!(["team_a", "team:a", "zähler/1"].map(known_as), ["team_a", "team:a", "zähler/1"]);
        for padding in 0..3 {
            let long = format!("team:{}{}", "g".repeat(padding), "订".repeat(100));
            assert!(known_as(&long).starts_with(&long[..5 + padding + 30]));
        }
    }

    #[test]
    fn only_shortened_group_ids_of_bounded_length_are_stored() {
        let is_stored = |id: &str| id_to_store(id, &parse(id).unwrap()).is_some();
        assert!(is_stored(&"g".repeat(STORED_ID_BYTES_MAX)));
        assert!(!is_stored(&"g".repeat(STORED_ID_BYTES_MAX + 1)));
        assert!(!is_stored("billing:eu"));
        assert!(!is_stored(&format!("billing{DIGEST_MARKER}")));
    }
}
