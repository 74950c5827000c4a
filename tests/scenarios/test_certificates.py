"""Certificates that expire, are revoked or are replaced while the nodes run."""

import shutil
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from harness import wait_until
from harness.scenario import records
from scenarios.test_health import PARTITIONS, leaderships, problems, report, wait_until_settled


def cert(cluster, *args, out="certs"):
    cluster.run("cert", *args, "--out", out, "--cluster-name", cluster.name)


def start_with_revocations(new_cluster):
    cluster = new_cluster()
    cert(cluster, "client", "--name", "former")
    cert(cluster, "revoke", "certs/client-former.pem")
    cluster.stop()
    cluster.configure({"tls": {"revoked": "certs/revoked.pem"}})
    cluster.start()
    return cluster


def expire_soon(cluster, node):
    file = cluster.directory / f"certs/node-{node}.pem"
    old = x509.load_pem_x509_certificate(file.read_bytes())
    validity = old.not_valid_before_utc, datetime.now(UTC) + timedelta(seconds=10)
    builder = x509.CertificateBuilder(old.issuer, old.subject, old.public_key(), 1, *validity, list(old.extensions))
    key = serialization.load_pem_private_key(cluster.ca.with_suffix(".key").read_bytes(), None)
    file.write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))


def test_node_with_an_expired_certificate_is_named_and_neither_leads_nor_counts(new_cluster):
    cluster = new_cluster()
    cluster.cli(f"topic create orders --partitions {PARTITIONS}")
    wait_until_settled(cluster)

    expire_soon(cluster, 3)
    wait_until("status to name the certificate", lambda: problems(cluster, "expired_certificate"))
    wait_until("the other nodes to lead", lambda: leaderships(cluster, 1, 2) == PARTITIONS)
    assert not cluster.succeeds("cluster status")
    assert not cluster.succeeds("cluster safe-to-stop 1")
    cluster.cli("produce orders --key-separator :", records(100))

    cert(cluster, "node", "--node", 3)
    wait_until_settled(cluster)


def test_unusable_key_delays_no_revocation_of_a_peer(new_cluster):
    cluster = start_with_revocations(new_cluster)
    for node in 1, 2:
        (cluster.directory / f"certs/node-{node}.key").write_text("")
    wait_until("a warning", lambda: "config check" in cluster.attempt("cluster", "safe-to-stop", 1).stderr)

    cert(cluster, "revoke", "certs/node-3.pem")
    states = lambda: [node["state"] for node in report(cluster, "status").get("nodes", [])]
    wait_until("node 3 to be excluded", lambda: states() == ["alive", "alive", "unreachable"])


def test_certificate_without_the_advertised_host_replaces_no_working_one(network, new_cluster):
    cluster = new_cluster(1)
    cert(cluster, "node", "--node", 1)
    wait_until("status to name the host", lambda: cluster.hosts[1].address in str(problems(cluster, "background_work")))


def test_ca_is_replaced_beside_a_revocation_list(new_cluster):
    cluster = start_with_revocations(new_cluster)
    cert(cluster, "ca", out="new")
    new_ca = (cluster.directory / "new/ca.pem").read_text()
    cluster.ca.write_text(cluster.ca.read_text() + new_ca)

    for node in cluster.nodes:
        cert(cluster, "node", "--node", node, out="new")
        for file in cluster.directory.glob(f"new/node-{node}.*"):
            shutil.copy(file, cluster.ca.parent)
        cluster.run("config", "check", cluster.config_file(node))

    cluster.ca.write_text(new_ca)
    cluster.stop(1)
    cluster.start(1)
    cluster.wait_until_healthy()


def test_ca_of_an_older_release_still_signs(new_cluster, binary, old_binary):
    cluster = new_cluster(1, binary=old_binary)
    cluster.binary = binary
    cert(cluster, "node", "--node", 1)
    cluster.run("config", "check", cluster.config_file(1))
