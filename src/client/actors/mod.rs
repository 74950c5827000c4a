//! actix actors for publishing and consuming. Programs use them as `highwater::embed`.

mod panics;
mod pool;
mod publisher;
mod recipient;
mod supervisor;

pub use crate::Work;
pub use pool::ActorPool;
pub use publisher::{Publish, PublishError, Publisher};
pub use recipient::{deliver_to, work_for};
