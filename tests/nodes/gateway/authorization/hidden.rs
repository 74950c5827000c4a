//! A topic that the ACLs hide is not reported as absent by the operations that look for it.

use super::*;
use Operation::Read;
use ResourceType::{Group, Topic};
use highwater_protocol::ErrorKind;

#[test]
fn dead_letters_and_backups_fail_if_a_related_topic_is_hidden_but_not_if_it_is_absent() {
    on_cluster(1, async |fixture| {
        fixture.create_topic("orders", "jobs").await;
        let (narrow, wide) = (allow("alice", Read, Topic, "orders"), allow("bob", Read, Topic, "orders*"));
        fixture.change([narrow, wide, allow("*", Read, Group, "jobs"), ENFORCE]).await;

        for (name, expected) in [("alice", Some(ErrorKind::Denied)), ("bob", None)] {
            let admin = fixture.gateway(NODE_1).client_for(user(name)).admin();
            let letters = admin.dead_letters(&topic("orders"), &group("jobs")).await;
            assert_eq!(letters.err().map(|error| error.kind()), expected, "{name}");

            let directory = tempfile::tempdir().unwrap();
            let backup = admin.backup_topic(&topic("orders"), directory.path(), |_| {}).await;
            assert_eq!(backup.err().map(|error| highwater_protocol::Error::from(error).kind()), expected, "{name}");
        }
    });
}
