//! The queues of a consumer that lets the broker assign them (request 400), as with `clientRebalance=false`.
//!
//! Every assignment is in pull mode, RocketMQ's default, and equals what the clients would compute themselves. So both
//! kinds of clients can share a group.

use super::{Command, Connection, Response, membership, route};
use crate::rocketmq::{Error, names};
use serde::Deserialize;
use serde_json::{Value, json};
use std::rc::Rc;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Request {
    topic: String,
    consumer_group: String,
    client_id: String,
    strategy_name: Option<String>,
    message_model: Option<String>,
}

/// Serves `QUERY_ASSIGNMENT`.
pub(super) async fn assign(connection: Rc<Connection>, request: Command) -> Result<Response, Error> {
    let Request { topic, consumer_group, client_id, strategy_name, message_model } = request.json()?;
    let count = route::queue_count(&connection.context(), &names::topic(&topic)?)?;
    let mut queues: Vec<_> = (0..count).collect();

    if message_model.as_deref() != Some("BROADCASTING") {
        let clients = membership::clients(&connection, &names::group(&consumer_group)?).await?;
        let index = clients.iter().position(|client| *client == client_id);
        let is_circular = match strategy_name.as_deref() {
            None | Some("AVG") => false,
            Some("AVG_BY_CIRCLE") => true,
            Some(other) => {
                let advice = "use AVG or AVG_BY_CIRCLE, or set clientRebalance to true";
                return Err(Error::unsupported(format!("the broker does not know the strategy {other:.64}; {advice}")));
            }
        };
        queues.retain(|queue| Some(owner(*queue, count, clients.len(), is_circular)) == index);
    }

    let to_json = |queue| json!({ "messageQueue": { "topic": topic, "brokerName": names::BROKER, "queueId": queue }, "mode": "PULL" });
    Ok(Response::ok().json(&json!({ "messageQueueAssignments": Value::from_iter(queues.into_iter().map(to_json)) })))
}

/// Returns the index of the client that gets a queue: in turns, or else in ranges of which the first are one longer.
fn owner(queue: usize, queues: usize, clients: usize, is_circular: bool) -> usize {
    let clients = clients.max(1);
    let (share, longer) = (queues / clients, queues % clients);
    match queue.checked_sub(longer * (share + 1)) {
        _ if is_circular => queue % clients,
        Some(rest) => longer + rest / share.max(1),
        None => queue / (share + 1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queues_are_assigned_as_by_the_strategies_of_clients() {
        let owners = |queues, clients, is_circular| {
            Vec::from_iter((0..queues).map(|it| owner(it, queues, clients, is_circular)))
        };
        assert_eq!(owners(8, 3, false), [0, 0, 0, 1, 1, 1, 2, 2]);
        assert_eq!(owners(4, 2, false), [0, 0, 1, 1]);
        assert_eq!(owners(2, 3, false), [0, 1]);
        assert_eq!(owners(5, 3, true), [0, 1, 2, 0, 1]);
    }
}
