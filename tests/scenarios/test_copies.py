"""What copies keep between clusters with different configs; see docs/reference/copies.md."""

import time

import pytest
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource

from harness.scenario import records
from harness.waiting import wait_until


def by_backup(source, target):
    source.run("topic", "backup", "orders", source.directory / "backup")
    target.run("topic", "restore", source.directory / "backup")


def by_mirror(source, target):
    target.cli(f"mirror create dr --topics orders --from {source.url} --reverse {target.url}")
    target.wait_until_holds("orders", len(source.read("orders")))
    target.cli("mirror switchover dr")


def by_failover(source, target):
    target.cli(f"mirror create dr --topics orders --from {source.url}")
    target.wait_until_holds("orders", len(source.read("orders")))
    # No command shows when the state of the queues has been copied.
    time.sleep(3)
    source.kill()
    target.cli("mirror promote dr --force")


def by_export(source, target):
    file = source.directory / "topics.toml"
    file.write_text(source.cli("cluster export"))
    target.run("cluster", "apply", file)


def restart(cluster, binary):
    cluster.stop()
    cluster.binary = binary
    cluster.start()


def set_share_config(cluster, value, name="share.auto.offset.reset"):
    operation = AlterConfigOpType.SET if value else AlterConfigOpType.DELETE
    change = ConfigEntry(name, value, incremental_operation=operation)
    group = ConfigResource("group", "billing", incremental_configs=[change])
    cluster.admin.incremental_alter_configs([group])[group].result()


def share_start(cluster):
    group = ConfigResource("group", "billing")
    return cluster.admin.describe_configs([group])[group].result()["share.auto.offset.reset"].value


@pytest.mark.parametrize("copy", [by_backup, by_mirror, by_export])
def test_copy_keeps_the_retention_that_its_topic_inherited(new_cluster, copy):
    source, target = new_cluster(1, "retention.ms = -1"), new_cluster(1, "retention.ms = 1000")
    source.cli("topic create orders")
    source.cli("produce orders", records(10))
    copy(source, target)

    target.cli("topic create other")
    for topic in "orders", "other":
        target.cli(f"produce {topic}", records(10))
    wait_until("retention", lambda: not target.read("other"))
    assert len(target.read("orders")) == (10 if copy is by_export else 20)


@pytest.mark.parametrize("copy", [by_backup, by_mirror, by_export])
def test_native_queue_that_is_called_jms_stays_native(new_cluster, copy):
    source, target = new_cluster(1), new_cluster(1)
    source.cli("topic create orders --queue jms")
    source.cli("produce orders", "first\n")
    copy(source, target)

    # A JMS queue ignores both headers in the records of native producers.
    for cluster in [target] if copy is by_mirror else [source, target]:
        cluster.cli("produce orders --header target-queue=other", "foreign\n")
        cluster.cli("produce orders --header expires-at-ms=1", "expired\n")
        cluster.cli("produce orders", "last\n")
        done = cluster.run("work", "orders", "-g", "jms", "--drain", "--", "cat")
        assert "last" in done and "foreign" not in done and "expired" not in done


@pytest.mark.parametrize("copy", [by_backup, by_failover])
def test_copy_delivers_a_job_that_a_worker_of_the_source_has_leased(new_cluster, copy):
    source, target = new_cluster(1), new_cluster(1)
    source.cli("topic create orders --queue jobs --mode exclusive --attempts 1 --lease 1h")
    source.cli("produce orders", "job\n")
    started = source.directory / "started"
    source.spawn("work", "orders", "-g", "jobs", "--", "sh", "-c", 'touch "$0"; sleep 60', started)
    wait_until("the lease", started.exists)
    copy(source, target)
    assert "job" in target.run("work", "orders", "-g", "jobs", "--drain", "--", "cat")


@pytest.mark.parametrize("copy", [by_backup, by_failover])
def test_job_that_has_expired_in_its_copy_is_not_run(new_cluster, copy):
    source, target = new_cluster(1, "retention.check_ms = 600000"), new_cluster(1, "retention.check_ms = 600000")
    source.cli("topic create orders --set queue.jobs=ttl=1s")
    source.cli("produce orders", "expired\n")
    time.sleep(4)
    copy(source, target)
    assert target.run("work", "orders", "-g", "jobs", "--drain", "--", "cat") == ""


@pytest.mark.parametrize("copy", [by_backup, by_failover])
def test_node_whose_clock_is_ahead_expires_no_job_of_a_copy(new_cluster, copy):
    source, target = new_cluster(1), new_cluster(3)
    target.restart_with_clock(2, "+2h")
    source.cli("topic create orders --partitions 6 --set queue.jobs=ttl=1h")
    for partition in range(6):
        source.cli(f"produce orders --partition {partition}", "job\n")
    copy(source, target)
    assert target.run("work", "orders", "-g", "jobs", "--drain", "--", "cat").count("job") == 6


def test_roles_of_a_copy_and_rejected_changes_leave_a_rollback_possible(new_cluster, binary, old_binary):
    source, target = new_cluster(1), new_cluster(1, binary=old_binary)
    source.cli("topic create orders --queue jobs --attempts 1")
    source.cli("produce orders", "job\n")
    source.attempt("work", "orders", "-g", "jobs", "--drain", "--", "false")
    source.wait_until_holds("orders.jobs.dead", 1)
    by_backup(source, target)

    restart(target, binary)
    by_export(source, target)
    target.cli("topic alter orders --unset role")
    for change in "orders --set role=nonsense", "missing --set role=plain", "orders --set restore.incomplete=00ff":
        assert not target.succeeds(f"topic alter {change}")

    restart(target, old_binary)
    target.wait_until_holds("orders.jobs.dead", 1)


def test_mirror_leaves_the_config_of_an_unrelated_group_and_says_so(new_cluster):
    source, target = new_cluster(1), new_cluster(1)
    for cluster, topic, value in (source, "orders", "latest"), (target, "own", "earliest"):
        cluster.cli(f"topic create {topic}")
        set_share_config(cluster, value)

    target.cli(f"mirror create dr --topics orders --from {source.url}")
    wait_until("a note", lambda: "billing" in target.attempt("mirror", "status").stdout)
    assert share_start(target) == "earliest"


def test_mirror_removes_the_last_config_of_a_group_without_offsets(new_cluster):
    source, target = new_cluster(1), new_cluster(1)
    source.cli("topic create orders")
    target.cli(f"mirror create dr --topics orders --from {source.url}")
    set_share_config(source, "earliest")
    wait_until("the config", lambda: share_start(target) == "earliest")
    set_share_config(source, None)
    wait_until("its removal", lambda: share_start(target) == "latest")


def test_former_primary_keeps_a_config_that_its_old_release_did_not_export(new_cluster, binary, old_binary):
    source, target = new_cluster(1, binary=old_binary), new_cluster(1, binary=old_binary)
    restart(target, binary)
    source.cli("topic create orders")
    source.cli("produce orders", records(10))
    source.cli("consume orders -g billing --from earliest")
    set_share_config(source, "earliest")
    by_mirror(source, target)
    set_share_config(target, "read_committed", "share.isolation.level")

    restart(source, binary)
    wait_until("a note", lambda: "billing" in source.attempt("mirror", "status").stdout)
    assert share_start(source) == "earliest"


def test_switchover_waits_until_the_start_positions_that_an_old_mirror_set_can_be_corrected(
    new_cluster, binary, old_binary
):
    source, target = new_cluster(1), new_cluster(1, binary=old_binary)
    source.cli("topic create orders")
    source.cli("produce orders", records(10))
    source.cli("consume orders -g billing --from earliest")
    target.cli(f"mirror create dr --topics orders --from {source.url} --reverse {target.url}")
    wait_until("the copy of the group", lambda: target.succeeds("group describe billing"))
    restart(target, binary)

    refused = target.attempt("mirror", "switchover", "dr")
    assert refused.returncode != 0 and "can correct it: billing" in refused.stdout + refused.stderr

    target.cli("cluster finalize-upgrade")
    target.cli("mirror switchover dr")
    target.cli("produce orders", records(1))
    assert len(target.cli("consume orders -g billing --from earliest").splitlines()) == 1
    assert [cluster.json("group", "describe", "billing")["start"] for cluster in (source, target)] == ["earliest"] * 2


def test_mirror_keeps_the_inherited_retention_after_its_source_is_rolled_back(new_cluster, binary, old_binary):
    source, target = new_cluster(1, "retention.ms = -1", binary=old_binary), new_cluster(1)
    source.cli("topic create orders")
    restart(source, binary)
    target.cli(f"mirror create dr --topics orders --from {source.url}")
    wait_until("the copy", lambda: target.succeeds("topic describe orders"))

    restart(source, old_binary)
    source.cli("topic alter orders --set compression=zstd")
    wait_until("the new setting", lambda: "zstd" in target.cli("topic describe orders"))
    assert "retention.ms" in target.cli("cluster export").partition("[topics.orders")[2]
    source.binary = binary
    assert "the default retention" in source.cli("cluster export")


def test_plan_of_a_mirror_on_an_old_release_warns_of_its_retention(new_cluster, binary, old_binary):
    source, target = new_cluster(1), new_cluster(1, binary=old_binary)
    source.cli("topic create orders")
    target.binary = binary
    done = target.attempt("mirror", "create", "dr", "--topics", "orders", "--from", source.url)
    assert done.returncode == 0 and "records are deleted" in done.stdout + done.stderr


def test_plan_shows_that_an_existing_topic_does_not_take_the_defaults_of_a_file(new_cluster):
    source, target = new_cluster(1, 'retention.ms = "-1"'), new_cluster(1)
    for cluster in source, target:
        cluster.cli("topic create orders")
    assert "only to new topics" in target.cli("cluster apply -", source.cli("cluster export"))


@pytest.mark.parametrize("is_restored", [False, True])
def test_ordinary_topic_with_a_derived_name_does_not_inherit_acls(new_cluster, is_restored):
    cluster = new_cluster(1)
    cluster.cli("topic create payroll")
    cluster.cli(f"topic backup payroll {cluster.directory}/backup")
    topics = ["orders", "orders.rmq-half", "orders.later", "orders.jobs.dead"]
    for topic in topics:
        cluster.cli(
            f"topic restore {cluster.directory}/backup --as {topic}" if is_restored else f"topic create {topic}"
        )
    cluster.cli("user create root", "a long password")
    cluster.cli("acl add root --role admin")
    cluster.cli("acl add ANONYMOUS --operation read --operation write --topic orders")
    cluster.run("--user", "root", "security", "enforce", env={"HIGHWATER_PASSWORD": "a long password"})
    assert [topic for topic in topics if cluster.succeeds(f"consume {topic} --from earliest")] == ["orders"]


def test_mirror_takes_no_role_from_a_name(new_cluster):
    source, target = new_cluster(1), new_cluster(1)
    for topic in "orders", "orders.later", "pets.dead":
        source.cli(f"topic create {topic}")
    assert "orders.later" not in target.cli(f"mirror create dr --topics orders --from {source.url}")

    target.cli(f"mirror create pets --topics pets.dead --from kafka://{source.config['bootstrap.servers']}")
    wait_until("the copy", lambda: target.succeeds("topic describe pets.dead"))
    assert "dead-letters" not in target.cli("topic describe pets.dead")
