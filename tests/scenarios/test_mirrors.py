import struct

from harness import wait_until
from harness.scenario import records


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
    assert not repeated, f"{len(repeated)} consumed records were delivered again"


def test_schedule_that_the_mirror_may_not_read_blocks_it_until_it_is_excluded(new_cluster):
    east, west = new_cluster(1), new_cluster(1)
    east.cli("topic create orders")
    east.cli("produce orders --delay 1h", records(7))
    east.cli("user create root", "a long password")
    east.cli("acl add root --role admin")
    east.cli("acl add ANONYMOUS --operation read --topic orders")
    east.cli("acl add ANONYMOUS --operation describe --on-cluster")
    east.run("--user", "root", "security", "enforce", env={"HIGHWATER_PASSWORD": "a long password"})

    create = f"mirror create dr --topics orders --from {east.url} --no-security"
    refused = west.attempt(*create.split())
    assert refused.returncode == 1 and "orders.later: it holds records of orders" in refused.stdout + refused.stderr
    west.cli(f"{create} --exclude orders.later")


def test_topic_that_the_mirror_may_no_longer_read_holds_progress_back(new_cluster):
    east, west = new_cluster(1), new_cluster(1)
    for topic in ("orders", "results"):
        east.cli(f"topic create {topic} --partitions 1")
    east.cli("produce orders", records(10))
    west.cli(f"mirror create dr --topics * --from {east.url} --no-security")
    west.wait_until_holds("orders", 10)

    east.cli("user create root", "a long password")
    east.cli("acl add root --role admin")
    east.cli("acl add ANONYMOUS --operation read --topic orders")
    east.cli("acl add ANONYMOUS --operation describe --on-cluster")
    east.run("--user", "root", "security", "enforce", env={"HIGHWATER_PASSWORD": "a long password"})
    wait_until("a note", lambda: "results (hidden from the mirror's user)" in west.attempt("mirror", "status").stdout)


def test_mirror_does_not_continue_from_a_cluster_that_is_restored_from_its_source(new_cluster, bucket):
    east, west = new_cluster(1, bucket=bucket), new_cluster(1)
    east.cli("topic create orders --partitions 1 --set remote.storage.enable=true")
    east.cli("produce orders", records(10))
    west.cli(f"mirror create dr --topics orders --from {east.url}")
    west.wait_until_holds("orders", 10)
    original = east.wait_until_restorable()
    east.kill()

    restored = new_cluster(1, bucket=bucket)
    restored.cli(f"archive restore {original}")
    refused = west.attempt("mirror", "alter", "dr", "--from", restored.url)
    assert refused.returncode == 1 and "was restored from the source" in refused.stderr


def text(value):
    return struct.pack(">h", len(value)) + value.encode()


def array(*items):
    return struct.pack(">i", len(items)) + b"".join(items)


def add_acls(cluster, topics):
    """Sends Kafka's CreateAcls, to let one user read these topics."""
    acls = [b"\2" + text(f"t{topic}") + b"\3" + text("User:filler") + text("*") + b"\3\3" for topic in topics]
    for first in range(0, len(acls), 1_000):
        cluster.request(1, 30, 1, array(*acls[first : first + 1_000]))


def set_quotas(cluster, users, is_removal=False):
    """Sends Kafka's AlterClientQuotas, which takes many quotas at once."""
    quota = array(text("producer_byte_rate") + struct.pack(">d?", 1e6, is_removal))
    for first in range(0, len(users), 500):
        entries = (array(text("user") + text(f"user-{user}")) + quota for user in users[first : first + 500])
        cluster.request(1, 49, 0, array(*entries) + b"\0")


def test_revocation_reaches_a_standby_that_has_no_room_for_new_quotas(new_cluster):
    east, west = new_cluster(1), new_cluster(1)
    east.cli("topic create orders")
    east.cli("user key import alice --id key00001 --secret-file -", "a secret of some length")
    set_quotas(east, range(9_500))
    west.cli(f"mirror create dr --topics orders --from {east.url}")
    wait_until("the quotas", lambda: west.cli("quota list").count("user-") == 9_500)
    assert "key00001" in west.cli("user key list")

    west.stop()
    set_quotas(east, range(1_000), is_removal=True)
    set_quotas(east, range(10_000, 11_000))
    east.cli("user key revoke key00001")
    west.start()
    wait_until("the revocation", lambda: "key00001" not in west.cli("user key list"))
    wait_until("the new quotas", lambda: west.cli("quota list") == east.cli("quota list"))


def test_quota_that_a_standby_keeps_rejecting_holds_back_nothing_else(new_cluster):
    east, west = new_cluster(1), new_cluster(1)
    east.cli("topic create orders")
    east.cli("user create bob", "the old password")
    east.cli("user key import alice --id key00001 --secret-file -", "a secret of some length")
    east.cli("acl add app --operation read --topic orders")
    set_quotas(west, range(10_000))
    west.cli(f"mirror create dr --topics orders --from {east.url}")
    wait_until("the first copy", lambda: "alice" in west.cli("user key list"))

    west.stop()
    set_quotas(east, [10_000])
    east.cli("user password bob", "the new password")
    east.cli("user key revoke key00001")
    east.cli("user key import dave --id key00001 --secret-file -", "another secret of some length")
    east.cli("acl add app --operation read --topic-prefix ord")
    east.cli("acl remove app --operation read --topic orders")
    west.start()

    wait_until("the ACLs", lambda: west.cli("acl list") == east.cli("acl list"))
    wait_until("the new key", lambda: "dave" in west.cli("user key list"))
    west.run("--user", "bob", "topic", "list", env={"HIGHWATER_PASSWORD": "the new password"})
    wait_until("a report", lambda: "too many quotas" in west.attempt("mirror", "status").stdout)


def test_standby_without_room_for_acls_removes_a_revoked_one_and_keeps_a_widened_one(new_cluster):
    east, west = new_cluster(1), new_cluster(1)
    east.cli("topic create orders")
    for user in "widened", "revoked":
        east.cli(f"acl add {user} --operation read --topic orders")
    add_acls(west, range(49_998))
    west.cli(f"mirror create dr --topics orders --from {east.url}")
    wait_until("the first copy", lambda: "revoked" in west.cli("acl list"))

    west.stop()
    east.cli("acl add widened --operation read --topic-prefix ord")
    east.cli("acl add revoked --operation read --topic ord --topic other")
    for user in "widened", "revoked":
        east.cli(f"acl remove {user} --operation read --topic orders")
    west.start()

    wait_until("the revocation", lambda: "revoked" not in west.cli("acl list"))
    assert west.cli("acl list").count("widened") == 1
