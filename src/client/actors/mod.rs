//! actix actors for publishing and consuming. Programs use them as `highwater::embed`.

mod bridge;
mod publisher;

pub use bridge::{Work, deliver_to, work_for};
pub use publisher::{Publish, PublishError, Publisher};
