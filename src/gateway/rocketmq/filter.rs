//! Translates the tag and SQL92 expressions of subscriptions to [`Filter`]s, which the partition's leader evaluates.

use super::{Error, ErrorKind, message::property};
use highwater_protocol::{
    advice::Advice as _,
    filter::{Filter, FilterError},
};

/// The kind of expression that lists tags, such as `created || paid`.
pub(super) const TAG: &str = "TAG";
/// The kind of expression that is a condition on properties.
pub(super) const SQL92: &str = "SQL92";

/// Parses a subscription's expression; an empty `kind` means `TAG`. Returns `None` if every message matches.
pub fn parse(kind: &str, expression: &str) -> Result<Option<Filter>, Error> {
    let invalid = |problem: String| Error::new(ErrorKind::InvalidFilter, problem);
    let tag_condition;
    let condition = match (kind, expression.trim()) {
        ("" | TAG | SQL92, "" | "*") => return Ok(None),
        (SQL92, _) => expression,
        ("" | TAG, tags) => {
            let no_tags = || invalid(format!("the expression \"{tags:.100}\" names no tag; use * for all messages"));
            tag_condition = condition_on_tags(tags).ok_or_else(no_tags)?;
            &tag_condition
        }
        _ => return Err(invalid(format!("unknown expression type \"{kind:.100}\"; use {TAG} or {SQL92}"))),
    };
    condition.parse().map(Some).map_err(|error: FilterError| invalid(format!("{error}; {}", error.advice())))
}

/// Returns the condition that selects the tags of `a || b`; `None` if there are none.
fn condition_on_tags(expression: &str) -> Option<String> {
    let tags = expression.split("||").map(str::trim).filter(|tag| !tag.is_empty());
    let literals: Vec<_> = tags.map(|tag| format!("'{}'", tag.replace('\'', "''"))).collect();
    (!literals.is_empty()).then(|| format!("{} IN ({})", property::TAGS, literals.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_protocol::batch::RecordHeader;

    #[test]
    fn rocketmq_tag_expression_matches_exactly_its_tags() {
        let filter = parse(TAG, " paid ||O'Brien|| || a b|1").unwrap().unwrap();
        let matches = |tag: &'static str| filter.matches(&[RecordHeader::new("TAGS", tag)]);

        assert!(["paid", "O'Brien", "a b|1"].into_iter().all(matches));
        assert!(!["Paid", "pai", "", "a b"].into_iter().any(matches));
        assert!(!filter.matches(&[]));
    }

    #[test]
    fn rocketmq_expression_selects_everything_or_is_rejected() {
        for (kind, expression) in [("", ""), (TAG, " * "), (SQL92, "*")] {
            assert_eq!(parse(kind, expression), Ok(None));
        }
        for (kind, expression) in [(TAG, "||"), (SQL92, "a =="), ("CLASS", "*")] {
            assert_eq!(parse(kind, expression).unwrap_err().kind, ErrorKind::InvalidFilter, "{expression}");
        }
    }
}
