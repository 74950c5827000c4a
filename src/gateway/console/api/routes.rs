//! The routes of the JSON API. Each calls one method of [`Operations`].

use super::Endpoint;
use crate::console::operations::Operations;
use axum::http::Method;

macro_rules! endpoints {
    ($($method:ident $path:literal $operation:ident $summary:literal;)*) => {
        vec![$(Endpoint::new(
            Method::$method,
            $path,
            stringify!($operation),
            $summary,
            |operations: Operations, input| async move { operations.$operation(input).await },
        )),*]
    };
}

/// Returns the endpoints of every console.
pub(super) fn common() -> Vec<Endpoint> {
    endpoints! {
        GET "/identity" identity "Describe the caller";
        GET "/cluster" cluster "Describe the cluster's health and nodes";
        GET "/cluster/history" history "Get throughput, latency and lag of the last 15 minutes";
        GET "/cluster/nodes" node_usage "Get the disk and memory of each node";
        GET "/cluster/partitions" partitions "List partitions with their replicas";
        GET "/cluster/moves" moves "List running moves of replicas";
        GET "/activity" activity "Get the recent traffic of all topics that the caller may describe";
        GET "/topics" topics "List topics";
        POST "/topics" create_topic "Create a topic";
        GET "/topics/{topic}" topic "Describe a topic";
        PATCH "/topics/{topic}" alter_topic "Change a topic's settings, or add partitions";
        DELETE "/topics/{topic}" delete_topic "Delete a topic";
        GET "/deleted-topics" deleted_topics "List the deleted topics that can be undeleted";
        POST "/deleted-topics/{topic}/undelete" undelete_topic "Bring back a deleted topic";
        DELETE "/deleted-topics/{topic}" purge_deleted_topic "End the grace period of a deleted topic";
        GET "/topics/{topic}/history" topic_history "Get a topic's recent traffic";
        GET "/topics/{topic}/readers" topic_readers "List the consumer groups of a topic";
        GET "/topics/{topic}/settings" topic_settings "List the values of a topic's settings that apply";
        GET "/topics/{topic}/records" read_records "Read records, or wait for new ones";
        POST "/topics/{topic}/records" produce "Produce records";
        GET "/groups" groups "List consumer groups";
        GET "/groups/{group}" group "Describe a consumer group";
        DELETE "/groups/{group}" delete_group "Delete a consumer group";
        POST "/groups/{group}/reset" reset_group "Reset a consumer group's offsets";
        GET "/queues" queues "List work queues";
        GET "/queues/{topic}/{queue}" queue "Describe a work queue";
        PUT "/queues/{topic}/{queue}" create_queue "Create a work queue unless it exists";
        GET "/queues/{topic}/{queue}/history" queue_history "Get a work queue's recent traffic and backlog";
        POST "/queues/{topic}/{queue}/acquire" acquire "Lease jobs, or wait for some";
        POST "/queues/{topic}/{queue}/acknowledge" acknowledge "Settle jobs, or renew their leases";
        POST "/queues/{topic}/{queue}/purge" purge_queue "Remove a work queue's records";
        GET "/queues/{topic}/{queue}/dead-letters" dead_letters "List dead letters";
        POST "/queues/{topic}/{queue}/dead-letters/replay" replay_dead_letters "Replay dead letters to their queue; the topic's other queues skip them";
        POST "/queues/{topic}/{queue}/dead-letters/purge" purge_dead_letters "Purge dead letters";
        GET "/mirrors" mirrors "List mirrors, with the lag of their topics";
        PUT "/mirrors/{mirror}" create_mirror "Create a mirror, or check what it would copy";
        PATCH "/mirrors/{mirror}" alter_mirror "Change a mirror's URLs, topics or throttle";
        DELETE "/mirrors/{mirror}" delete_mirror "Delete a mirror, and keep its topics";
        POST "/mirrors/{mirror}/pause" pause_mirror "Pause a mirror";
        POST "/mirrors/{mirror}/resume" resume_mirror "Resume a mirror, cancel its switchover, or acknowledge its losses";
        POST "/mirrors/{mirror}/promote" promote_mirror "Make a mirror's topics writable";
        POST "/mirrors/{mirror}/resync" resync_mirror "Set topics aside, and copy them again";
        GET "/clients" clients "List connected clients";
        DELETE "/clients" close_clients "Close the connections of clients";
        GET "/quotas" quotas "List quotas";
        PUT "/quotas" set_quota "Set or remove a quota";
        GET "/users" users "List users";
        PUT "/users/{user}" set_user "Create or change a user";
        DELETE "/users/{user}" delete_user "Delete a user";
        GET "/acls" acls "List ACLs";
        POST "/acls" create_acl "Create an ACL";
        DELETE "/acls" delete_acl "Delete an ACL";
    }
}

/// Returns the endpoints that only `highwater dev` has.
pub(super) fn dev() -> Vec<Endpoint> {
    endpoints! {
        GET "/dev" dev "Describe the demo traffic";
        PUT "/dev/demo" set_demo "Start or pause the demo traffic";
        POST "/dev/nodes/{node}/kill" kill_node "Kill a node's process";
    }
}
