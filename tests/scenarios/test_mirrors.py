from harness import wait_until
from harness.scenario import expect, known_fault, records


def test_mirror_reports_a_cut_link_and_catches_up_afterwards(new_cluster, network):
    east, west = new_cluster(1), new_cluster(1)
    east.cli("topic create orders")
    east.cli("produce orders", records(10))
    west.cli(f"mirror create dr --topics orders --from {east.url}")
    west.wait_until_holds("orders", 10)

    network.cut(east.hosts.values(), west.hosts.values())
    east.cli("produce orders", records(10, label="later"))
    wait_until("the mirror to report a problem", lambda: not west.succeeds("mirror status"))
    assert len(west.read("orders")) == 10

    network.heal()
    west.wait_until_holds("orders", 20)
    assert west.read("orders") == east.read("orders")


@known_fault("one read on the standby stops a consumer group's offsets from being mirrored")
def test_switchover_after_a_trial_read_repeats_no_records(new_cluster):
    east, west = new_cluster(1), new_cluster(1)
    east.cli("topic create orders")
    east.cli("produce orders", records(1000))
    west.cli(f"mirror create dr --topics * --from {east.url} --reverse {west.url}")
    west.wait_until_holds("orders", 1000)

    west.cli("consume orders -g billing --from earliest --count 1")
    east.cli("consume orders -g billing --from earliest")
    west.cli("mirror switchover dr")
    repeated = west.cli("consume orders -g billing").splitlines()
    expect(not repeated, f"{len(repeated)} consumed records were delivered again")
