//! Names that the broker, which writes dead letters, shares with the clients that read them.

use super::TARGET_QUEUE_HEADER;

/// Name of the work queue on a dead-letter topic that tracks which of its records are not yet replayed or purged.
pub const DEAD_LETTER_QUEUE: &str = "dlq";

/// The prefix of the headers that describe a dead letter's origin and failures.
#[doc(hidden)]
pub const DEAD_LETTER_HEADER_PREFIX: &str = "dead-letter-";
/// The prefix under which the dead letters of a Kafka share group repeat them.
#[doc(hidden)]
pub const KAFKA_DEAD_LETTER_HEADER_PREFIX: &str = "__dlq.errors.";

/// Whether a header describes one trip of a record through a queue, and so is not part of its next copy.
#[doc(hidden)]
pub fn is_routing_header(name: &str) -> bool {
    match name.strip_prefix(DEAD_LETTER_HEADER_PREFIX) {
        Some(detail) => matches!(
            detail,
            "topic" | "partition" | "offset" | "group" | "attempts" | "reason" | "first-ms" | "last-ms" | "lost"
        ),
        None => name == TARGET_QUEUE_HEADER || name.starts_with(KAFKA_DEAD_LETTER_HEADER_PREFIX),
    }
}
