//! The work for one leader change must not grow with the number of partitions.

use highwater_chaos::sim::leader_change_cost;

const RATIO_MAX: f64 = 1.5;

fn compare_with_ten_times_the_partitions(nodes: u32, partitions: u32, samples: u32) {
    let few = leader_change_cost(nodes, partitions, samples);
    let many = leader_change_cost(nodes, 10 * partitions, samples);
    let per_node = |count: u64| f64::from(u32::try_from(count).unwrap()) / f64::from(nodes);

    let mut exceeded = Vec::new();
    for ((name, few), (_, many)) in few.into_iter().zip(many) {
        assert!(few > 0, "no {name} were counted");
        let ratio = per_node(many) / per_node(few);
        eprintln!("{name:>20} per node: {:9.1}, then {:9.1}: {ratio:.2} times", per_node(few), per_node(many));
        exceeded.extend((ratio > RATIO_MAX).then_some(name));
    }
    assert!(exceeded.is_empty(), "a leader change costs more {}", exceeded.join(", "));
}

#[test]
fn leader_change_among_5_nodes_costs_the_same_with_ten_times_the_partitions() {
    compare_with_ten_times_the_partitions(5, 20, 10);
}

#[test]
#[ignore = "needs an optimized build"]
fn leader_change_among_50_nodes_costs_the_same_with_ten_times_the_partitions() {
    compare_with_ten_times_the_partitions(50, 500, 40);
}
