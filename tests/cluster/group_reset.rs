//! `highwater group reset` against a real node.

use crate::support::{self, Cluster};
use std::fs;

#[test]
fn cli_group_reset_moves_only_the_selected_topics_and_partitions() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    let run = |args: &str| cluster.run(&args.split(' ').collect::<Vec<_>>());
    for topic in ["a", "b"] {
        run(&format!("topic create {topic} --partitions 2"));
        for partition in 0..2 {
            fs::write(cluster.dir.path().join("lines"), format!("{topic}{partition}\n")).unwrap();
            run(&format!("produce {topic} --partition {partition} --file lines"));
        }
    }
    let consume = || {
        let output = run("consume a -g billing") + &run("consume b -g billing");
        let mut lines: Vec<_> = output.lines().collect();
        lines.sort_unstable();
        lines.join(" ")
    };

    assert_eq!(consume(), "a0 a1 b0 b1", "a new group of this command starts at the earliest record");
    for (selection, expected) in [
        (" --topic b", "b0 b1"),
        (" --topic a --partition 1", "a1"),
        (" --topic a --topic b --partition 0", "a0 b0"),
        ("", "a0 a1 b0 b1"),
    ] {
        run(&format!("group reset billing --to earliest{selection}"));
        assert_eq!(consume(), expected, "{selection}");
    }
}
