"""Runs the chart's commands, configs, probes and hook as real nodes in network namespaces. Needs root."""

import json
import shlex
import shutil
import signal
import socket
import tomllib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest

from harness import require_programs, wait_until
from harness.network import Network
from helm.chart import EVERYTHING, Object, render
from helm.clients import TOPIC, Client, run_when_settled
from helm.kubernetes import Cluster
from helm.network import TIMEOUT_SECONDS, shell

CREATE_TOPIC = f"highwater topic create {TOPIC} --partitions 6"


@pytest.fixture
def cluster(binary: Path, tmp_path: Path) -> Iterator[Cluster]:
    require_programs("curl", "openssl")
    # This installs Helm, which is impossible in the test's network.
    render(EVERYTHING)
    with Network():
        shell("echo 1 > /proc/sys/net/ipv4/ip_forward; echo 1 > /proc/sys/net/ipv6/conf/all/forwarding")
        cluster = Cluster(binary, tmp_path)
        yield cluster

        for log in sorted(tmp_path.glob("*.log")):
            print(f"--- {log.name}", *log.read_text().splitlines()[-15:], sep="\n")
        for ordinal in list(cluster.pods):
            cluster.kill(ordinal)
        assert not cluster.crashes
        assert not [log.name for log in tmp_path.glob("*.log") if b"panicked at" in log.read_bytes()]


def addresses(host: str, port: int) -> str:
    return ",".join(f"{host.format(id=id)}:{port}" for id in [1, 2, 3])


def inside_client(cluster: Cluster) -> Client:
    host = "highwater-{id}.highwater.default.svc"
    return Client(cluster, addresses(host, 7420), addresses(host, 9092), outside=False)


def wait_until_unsafe(client: Client, node: int) -> None:
    command = f"highwater cluster safe-to-stop {node}"
    wait_until(f"node {node} to be needed", lambda: "would have no quorum" in client.host.try_run(command).stdout)


def test_defaults(cluster: Cluster) -> None:
    """The manual's steps start a cluster that grows without restarts, and whose hook gives up in time."""
    client = inside_client(cluster)
    client.follow_manual("Kubernetes")
    client.host.run(CREATE_TOPIC)
    assert client.host.try_run("unset HIGHWATER_CERTIFICATE HIGHWATER_KEY; highwater topic list").returncode == 1

    with client.producing():
        cluster.apply("--set=safeToStopTimeoutSeconds=8")
        cluster.reconcile()
    client.verify_records()

    # The hook starts before node 3 has detected the failure.
    cluster.kill(1)
    hook = cluster.delete(3)
    assert hook.returncode == 1 and "no quorum without this node" in hook.stderr, hook
    print(f"  the hook gave up: {hook.stderr.strip()!r}")
    cluster.reconcile()

    before = dict(cluster.pods)
    cluster.apply("--set=replicas=4")
    cluster.reconcile()
    assert before.items() <= cluster.pods.items()
    run_when_settled(client.host, "highwater cluster status")
    assert len(json.loads(client.host.run("highwater cluster status -o json"))["nodes"]) == 4
    client.verify_records()

    cluster.pods[4].may_fail = True
    cluster.pods[4].process.kill()
    cluster.pods[4].process.wait()
    assert cluster.pods[4].run_hook().returncode == 0, "the hook waits for a node that is not running"


def test_external(cluster: Cluster) -> None:
    """Outside clients work through a rolling update, which waits while another node is down."""
    host = "broker-{id}.example.org"
    client = Client(cluster, addresses(host, 7420), addresses(host, 9094), outside=True)
    client.follow_manual("Kubernetes")
    client.follow_manual("Clients outside Kubernetes")
    assert client.host.try_run(f"ip route get {cluster.pods[1].host.ip}").returncode != 0
    client.host.run(CREATE_TOPIC)
    for transport in ["quic", "tcp"]:
        locator = f"highwater://broker-1.example.org?transport={transport}"
        client.host.run(f"highwater --cluster '{locator}' consume {TOPIC} --from earliest")
    cluster.pods[1].host.run(f"highwater consume {TOPIC} --from earliest")
    assert client.host.try_run(shlex.join(client.kafka_command("probe"))).returncode == 1, "Kafka needs no login"

    # The hook has no login, and must work all the same.
    client.host.variables |= {"HIGHWATER_USER": "shop", "HIGHWATER_PASSWORD_FILE": "shop.password"}
    client.host.run("highwater acl add shop --role admin; highwater security enforce")
    wait_until("enforcement", lambda: cluster.pods[3].host.try_run("highwater cluster safe-to-stop 3").returncode == 1)
    assert cluster.check_update().returncode == 0
    password = (client.files / "shop.password").read_text().strip()
    client.kafka_login = ["security.protocol=SASL_SSL", "sasl.mechanism=SCRAM-SHA-256"]
    client.kafka_login += ["sasl.username=shop", f"sasl.password={password}"]
    client.host.run(shlex.join(client.kafka_command("probe")))

    with client.producing():
        cluster.kill(1)
        wait_until_unsafe(client, 3)
        cluster.apply("--set=listeners.native=login")
        pool = ThreadPoolExecutor()
        terminating = cluster.pods[3]
        deletion = pool.submit(cluster.delete, 3)
        assert not wait([deletion], timeout=15).done, "the hook did not wait"
        assert terminating.probe("readinessProbe")
        client.wait_for_acknowledgements()
        print("  the hook of node 3 waited for 15 s while node 1 was down, and the cluster kept serving")

        cluster.start(1)
        assert deletion.result(TIMEOUT_SECONDS).returncode == 0
        client.wait_for_acknowledgements()
        cluster.reconcile()

    del client.host.variables["HIGHWATER_CERTIFICATE"], client.host.variables["HIGHWATER_KEY"]
    client.verify_records()


def test_everything(cluster: Cluster) -> None:
    """A node with every option serves through node ports, uses the archive's Secret, and grows to three nodes."""
    cluster.release = "broker"
    cluster.namespace = "shop"
    cluster.zones = {1: "overridden"}
    client = Client(cluster, "machine.example.org:30010", "machine.example.org:30011", outside=True)
    client.host.run("""
        highwater cert ca --cluster-name shop
        highwater cert client --cluster-name shop --name admin
        highwater cert node --cluster-name shop --node={1..3} --host 'broker-{id}.broker.shop.svc' \\
            --host machine.example.org
        printf '[default]\\naws_access_key_id = TESTKEY\\naws_secret_access_key = secret\\n' > credentials
        openssl rand -hex 32 > archive.key""")
    certificates = [client.files / "highwater-certs/ca.pem", *client.files.glob("highwater-certs/node-*")]
    cluster.write_secret("highwater-tls", certificates)
    cluster.write_secret("console", certificates)
    cluster.write_secret("highwater-archive", [client.files / "credentials", client.files / "archive.key"])

    # The store only reads one request; tests/interop/archive has a real one.
    cluster.public_names["store.example.org"] = "192.0.2.200"
    shell("ip addr add 192.0.2.200/32 dev lo")
    with socket.create_server(("192.0.2.200", 9000)) as store:
        store.settimeout(TIMEOUT_SECONDS)
        cluster.apply(EVERYTHING)
        cluster.reconcile()
        with store.accept()[0] as connection:
            request = connection.recv(65536).decode(errors="replace")
    assert " /history" in request and "Credential=TESTKEY/" in request and "/eu-central-1/" in request, request

    pod = cluster.pods[1]
    config = tomllib.loads(pod.host.run("highwater config check --effective /etc/highwater/config/node-1.toml"))
    assert (config["node"]["rack"], config["topics"]["partitions"]) == ("rack-1", 2), config
    assert config["archive"]["key_file"]
    for listener in config["listener"]:
        if listener["kind"] != "http":
            source = client.host if listener["name"].endswith("-external") else pod.host
            source.run(f"exec 3<>/dev/tcp/{listener['advertised'].replace(':', '/')}")

    client.host.run(CREATE_TOPIC)
    with client.producing():
        pass
    cluster.apply("--set=replicas=3,safeToStopTimeoutSeconds=0")
    cluster.reconcile()
    client.verify_records()
    assert len(json.loads(client.host.try_run("highwater cluster status -o json").stdout)["nodes"]) == 3


def test_maintenance(cluster: Cluster) -> None:
    """A cluster survives renewed certificates, a lost volume and an invalid config, and grows after it has shrunk."""
    client = inside_client(cluster)
    client.follow_manual("Kubernetes")
    client.host.run(CREATE_TOPIC)
    with client.producing():
        pass

    before = dict(cluster.pods)
    client.follow_manual("Renewing the nodes' certificates")
    for id in cluster.pods:
        renewed = (client.files / f"highwater-certs/node-{id}.pem").read_text().strip()
        command = f"openssl s_client -connect highwater-{id}.highwater:9092"
        wait_until("the new certificate", lambda: renewed in client.host.try_run(command).stdout, TIMEOUT_SECONDS)
    assert before == cluster.pods

    cluster.kill(1)
    shutil.rmtree(cluster.directory / "data-highwater-1")
    cluster.reconcile()

    cluster.apply("--set-literal=config=topics.partitons = 6")
    assert cluster.delete(3).returncode == 0
    cluster.start(3)
    cluster.pods[3].may_fail = True
    assert cluster.pods[3].process.wait(TIMEOUT_SECONDS) != 0
    cluster.options.pop()
    cluster.apply()
    cluster.reconcile()
    client.verify_records()

    before = {id: cluster.pods[id] for id in [2, 3]}
    with client.producing():
        client.follow_manual("Growing and shrinking")
        cluster.apply("--set=replicas=4")
        cluster.reconcile()
    assert before.items() <= cluster.pods.items()
    run_when_settled(client.host, "highwater cluster status")
    nodes = json.loads(client.host.run("highwater cluster status -o json"))["nodes"]
    assert [node["node"] for node in nodes] == [2, 3, 4, 5], nodes

    # Node 4 joined later, and now starts as a seed.
    assert cluster.delete(4).returncode == 0
    cluster.reconcile()
    client.verify_records()


def test_ipv6(cluster: Cluster) -> None:
    """Probes, peers, clients and the hook work where pods have only IPv6 addresses."""
    cluster.is_ipv6 = True
    cluster.options.append("--set=ipv6=true")
    client = inside_client(cluster)
    client.follow_manual("Kubernetes")
    client.host.run(CREATE_TOPIC)
    with client.producing():
        assert cluster.delete(3).returncode == 0
        cluster.reconcile()
    client.verify_records()

    assert cluster.check_update().returncode == 0

    # The hook also passes if its connection is refused.
    cluster.pods[3].host.run("curl --fail http://127.0.0.1:7423/health/live")


def test_update_is_refused_while_a_node_is_down(cluster: Cluster) -> None:
    def refused_for(*options: str) -> list[int]:
        check = cluster.check_update(*options)
        print(check.stderr)
        assert check.returncode == 1 and "--no-hooks" in check.stderr, check
        return [id for id in range(1, 6) if f"node {id} is not ready" in check.stderr]

    # Some deployment tools also run the hook before the installation.
    assert cluster.check_update("--set=image=highwater").returncode == 0
    client = inside_client(cluster)
    client.follow_manual("Kubernetes")

    # The node of this partition is never safe to stop, which must not prevent all updates.
    client.host.run("highwater topic create scratch --partitions 1 --replication-factor 1")
    assert cluster.check_update().returncode == 0

    cluster.pods[2].process.send_signal(signal.SIGSTOP)
    assert refused_for() == [2]
    cluster.kill(2)
    assert refused_for("--set=replicas=5") == [2]

    cluster.kill(1)
    wait_until("node 3 to be isolated", lambda: not cluster.pods[3].probe("readinessProbe"))
    assert refused_for() == [1, 2, 3]

    cluster.reconcile()
    assert cluster.check_update().returncode == 0


def test_running_cluster_gains_racks_in_a_staged_update(cluster: Cluster) -> None:
    def status() -> Object:
        return dict(json.loads(client.host.try_run("highwater cluster status -o json").stdout))

    def wait_for_racks(*racks: str | None) -> None:
        wait_until(f"racks {racks}", lambda: tuple(node.get("rack") for node in status()["nodes"]) == racks)

    cluster.options.append("--set=replicas=4")
    client = inside_client(cluster)
    client.follow_manual("Kubernetes")
    client.host.run(CREATE_TOPIC)
    wait_for_racks(None, None, None, None)

    cluster.zones = {1: "a", 2: "a", 3: "b", 4: "c"}
    with client.producing():
        cluster.apply("--set=image=new,updatePartition=2")
        cluster.reconcile()
        wait_for_racks(None, None, "b", "c")

        cluster.apply("--set=updatePartition=0")
        cluster.reconcile()
        wait_for_racks("a", "a", "b", "c")

        wait_until("a warning", lambda: "same rack" in [warning["cause"] for warning in status()["warnings"]])
        client.follow_manual("Racks")
        wait_until("no warning", lambda: not status()["warnings"], TIMEOUT_SECONDS)
    client.verify_records()
