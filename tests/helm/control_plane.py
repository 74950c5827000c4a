"""A real Kubernetes control plane for Helm to install into: etcd, the API server, the scheduler and the controllers.

No container runs. A thread reports the pods' states in place of the kubelets, and provisions host-local volumes.
"""

import json
import os
import ssl
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from http.client import HTTPSConnection
from pathlib import Path

from harness import ROOT, attempt, wait_until
from harness.network import Network
from harness.programs import Process, run
from harness.tools import install_conda
from helm.chart import ZONE, Object, install_helm
from helm.network import TIMEOUT_SECONDS

VERSION = os.environ.get("KUBERNETES_VERSION", "1.34")
HOSTNAME = "kubernetes.io/hostname"
PODS = "/api/v1/namespaces/default/pods"
CLAIMS = "/api/v1/namespaces/default/persistentvolumeclaims"
STATEFUL_SET = "/apis/apps/v1/namespaces/default/statefulsets/highwater"
CONTROLLERS = "statefulset,job,disruption,garbagecollector,serviceaccount,persistentvolume-binder"
# The network namespace is the test's own, so the port is free and the token protects nothing.
PORT = 6443
TOKEN = "test"


def condition(pod: Object, name: str) -> Object:
    return next((item for item in pod["status"].get("conditions", []) if item["type"] == name), {})


class ControlPlane:
    def __init__(self, directory: Path, path: str) -> None:
        self.directory = directory
        self.variables = {"KUBECONFIG": str(directory / "kubeconfig"), "HOME": str(directory), "PATH": path}
        self.zones: dict[str, str] = {}
        # The UIDs of pods that are not ready. Jobs fail while one of them exists.
        self.broken: set[str] = set()
        # The UIDs of pods whose preStop hook keeps waiting.
        self.unsafe_to_stop: set[str] = set()

    def request(self, method: str, path: str, body: Object | None = None) -> Object:
        context = ssl.create_default_context(cafile=self.directory / "apiserver.crt")
        connection = HTTPSConnection("127.0.0.1", PORT, context=context, timeout=TIMEOUT_SECONDS)
        content_type = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": content_type}
        try:
            connection.request(method, path, json.dumps(body) if body else None, headers)
            return dict(json.load(connection.getresponse()))
        finally:
            connection.close()

    def try_run(self, script: str) -> subprocess.CompletedProcess[str]:
        return attempt(["bash", "-ec", script], env=self.variables, cwd=ROOT, timeout=2 * TIMEOUT_SECONDS)

    def run(self, script: str) -> str:
        result = self.try_run(script)
        assert result.returncode == 0, f"`{script}` failed: {result.stdout}{result.stderr}"
        return result.stdout

    def add_hosts(self, *zones: str, cores: int = 8) -> None:
        """Adds one host for each zone. An empty zone means no label."""
        for zone in zones:
            name = f"host-{len(self.zones) + 1}"
            self.zones[name] = zone
            metadata = {"name": name, "labels": {HOSTNAME: name} | ({ZONE: zone} if zone else {})}
            status = {"capacity": {"cpu": cores, "memory": f"{2 * cores}Gi", "pods": 100}}
            self.request("POST", "/api/v1/nodes", {"metadata": metadata, "status": status})

    def pods(self) -> list[Object]:
        """Returns the nodes' pods, by ordinal."""
        return list(self.request("GET", f"{PODS}?labelSelector=statefulset.kubernetes.io/pod-name")["items"])

    def break_pod(self, ordinal: int) -> None:
        path = f"{PODS}/highwater-{ordinal}"
        self.broken.add(self.request("GET", path)["metadata"]["uid"])
        wait_until("an unready pod", lambda: condition(self.request("GET", path), "Ready").get("status") == "False")

    def play_hosts(self, done: threading.Event) -> None:
        while not done.wait(0.3):
            for claim in self.request("GET", CLAIMS)["items"]:
                self._provision(claim)

            pods = [pod for pod in self.request("GET", PODS)["items"] if "nodeName" in pod["spec"]]
            job_phase = "Failed" if any(pod["metadata"]["uid"] in self.broken for pod in pods) else "Succeeded"
            for pod in pods:
                self._report(pod, job_phase)

    def _provision(self, claim: Object) -> None:
        metadata = claim["metadata"]
        host = metadata.get("annotations", {}).get("volume.kubernetes.io/selected-node")
        if not host or "volumeName" in claim["spec"]:
            return

        term = {"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": [host]}]}
        spec = {
            "accessModes": claim["spec"]["accessModes"],
            "capacity": claim["spec"]["resources"]["requests"],
            "storageClassName": claim["spec"]["storageClassName"],
            "claimRef": {key: metadata[key] for key in ["namespace", "name", "uid"]},
            "local": {"path": "/volume"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
        }
        self.request("POST", "/api/v1/persistentvolumes", {"metadata": {"name": metadata["uid"]}, "spec": spec})

    def _report(self, pod: Object, job_phase: str) -> None:
        path = f"{PODS}/{pod['metadata']['name']}"
        uid = pod["metadata"]["uid"]
        ready = str(uid not in self.broken)
        if "deletionTimestamp" in pod["metadata"]:
            if uid not in self.unsafe_to_stop:
                self.request("DELETE", path, {"gracePeriodSeconds": 0, "preconditions": {"uid": uid}})
        elif "job-name" in pod["metadata"]["labels"]:
            if pod["status"]["phase"] == "Pending":
                self.request("PATCH", f"{path}/status", {"status": {"phase": job_phase}})
        elif condition(pod, "Ready").get("status") != ready:
            conditions = [{"type": "Ready", "status": ready, "lastTransitionTime": datetime.now(UTC).isoformat()}]
            self.request("PATCH", f"{path}/status", {"status": {"phase": "Running", "conditions": conditions}})


@contextmanager
def start_control_plane(directory: Path) -> Iterator[ControlPlane]:
    programs = install_conda(f"kubernetes-server={VERSION}", f"kubernetes-client={VERSION}", "etcd") / "bin"
    plane = ControlPlane(directory, f"{install_helm().parent}:{programs}:{os.environ['PATH']}")
    run(["openssl", "genrsa", "-out", directory / "accounts.key", "2048"])
    (directory / "tokens").write_text(f"{TOKEN},admin,admin,system:masters\n")
    server = {"server": f"https://127.0.0.1:{PORT}", "certificate-authority": "apiserver.crt"}
    kubeconfig = {
        "clusters": [{"name": "test", "cluster": server}],
        "users": [{"name": "test", "user": {"token": TOKEN}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    (directory / "kubeconfig").write_text(json.dumps(kubeconfig))

    with Network() as network, ExitStack() as stack:

        def start(name: str, options: str) -> None:
            log = stack.enter_context((directory / f"{name}.log").open("w"))
            stack.enter_context(Process([programs / name, *options.split()], cwd=directory, stdout=log, stderr=log))

        def wait_for(path: str) -> None:
            wait_until(path, lambda: plane.request("GET", path)["kind"] != "Status", TIMEOUT_SECONDS, retry=(OSError,))

        start("etcd", "--unsafe-no-fsync")
        start(
            "kube-apiserver",
            f"""--etcd-servers=http://127.0.0.1:2379 --bind-address=127.0.0.1 --secure-port={PORT} --cert-dir=.
            --advertise-address={network.client.address} --token-auth-file=tokens --service-account-issuer=test
            --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key
            --disable-admission-plugins=TaintNodesByCondition""",
        )
        wait_for("/api/v1/namespaces/default")
        common = "--kubeconfig=kubeconfig --leader-elect=false --secure-port=0"
        start("kube-scheduler", common)
        start("kube-controller-manager", f"{common} --controllers={CONTROLLERS}")
        wait_for("/api/v1/namespaces/default/serviceaccounts/default")

        plane.run("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
        storage_class = {
            "metadata": {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
            "provisioner": "example.org/local",
            "volumeBindingMode": "WaitForFirstConsumer",
            "allowVolumeExpansion": True,
        }
        plane.request("POST", "/apis/storage.k8s.io/v1/storageclasses", storage_class)

        done = threading.Event()
        hosts = stack.enter_context(ThreadPoolExecutor()).submit(plane.play_hosts, done)
        stack.callback(hosts.result)
        stack.callback(done.set)
        yield plane
