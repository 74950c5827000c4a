//! The name server's key-value store, which is always empty.
//!
//! Tools write to it when they create an ordered topic, so that its queues keep their numbers while a broker is down.
//! Queues always do so here, and RocketMQ's name server ignores these entries by default.

use super::{Command, Connection, Response, Status};
use crate::rocketmq::Error;
use std::rc::Rc;

const ORDERED_TOPICS: &str = "ORDER_TOPIC_CONFIG";
const EMPTY: &str = "the name server stores no entries; every topic keeps the order of its queues without one";

/// Handles request 100.
pub(super) async fn put(_: Rc<Connection>, request: Command) -> Result<Response, Error> {
    match request.text("namespace")? {
        ORDERED_TOPICS => Ok(Response::ok()),
        _ => Err(Error::unsupported("the name server stores no entries; use a compacted topic")),
    }
}

/// Handles request 101.
pub(super) async fn get(_: Rc<Connection>, _: Command) -> Result<Response, Error> {
    Ok(Response::status(Status::QUERY_NOT_FOUND, EMPTY))
}

/// Handles request 102, which tools send after they have deleted a topic.
pub(super) async fn delete(_: Rc<Connection>, _: Command) -> Result<Response, Error> {
    Ok(Response::ok())
}
