"""Plays the parts of Kubernetes that the chart relies on: the StatefulSet controller, the kubelet, DNS and Services.

Commands, users, variables, volumes, probes, hooks and ports all come from the rendered objects and the Dockerfile.
"""

import json
import re
import shlex
import subprocess
import tempfile
import threading
import time
from pathlib import Path

from harness import ROOT, wait_until
from harness.programs import Process
from helm.chart import ZONE, Object, find, render
from helm.network import TIMEOUT_SECONDS, Host, forward, shell

# The address of a machine of the cluster, for Services of type NodePort. Load balancers have the addresses below it.
MACHINE_IP = "192.0.2.100"


def image_instruction(name: str) -> str:
    return str(re.findall(rf"^{name} (.*)", (ROOT / "config/Dockerfile").read_text(), re.MULTILINE)[-1])


def project(files: dict[str, bytes], volume: Path, group: int, mode: int) -> None:
    """Writes a Secret or ConfigMap as the kubelet does: the files are links into `..data`, a link that it replaces."""
    volume.mkdir(exist_ok=True)
    version = Path(tempfile.mkdtemp(prefix="..", dir=volume))
    for name, content in files.items():
        (version / name).write_bytes(content)
    shell(f"chmod 755 {volume} {version}; chown 0:{group} {version}/*; chmod {mode:o} {version}/*")

    (volume / "..next").symlink_to(version.name)
    (volume / "..next").replace(volume / "..data")
    for name in files:
        if not (volume / name).is_symlink():
            (volume / name).symlink_to(f"..data/{name}")


class Pod:
    def __init__(self, cluster: Cluster, ordinal: int) -> None:
        stateful_set = find(cluster.objects, "StatefulSet")
        self.name = f"{stateful_set['metadata']['name']}-{ordinal}"
        self.template: Object = stateful_set["spec"]["template"]
        self.labels = self.template["metadata"]["labels"] | {
            "apps.kubernetes.io/pod-index": str(ordinal),
            "statefulset.kubernetes.io/pod-name": self.name,
        }
        if ordinal in cluster.zones:
            self.labels[ZONE] = cluster.zones[ordinal]
        [self.container] = self.template["spec"]["containers"]
        self.is_terminating = False
        self.may_fail = False

        self.host = Host(cluster.binary, cluster.inside_names, ipv6=cluster.is_ipv6)
        self.host.user = self.template["spec"]["securityContext"]["runAsUser"]
        self.host.directory = image_instruction("WORKDIR")
        for mount in self.container["volumeMounts"]:
            self.host.mount(self.write_volume(cluster, mount["name"]), mount["mountPath"])
        if self.container["securityContext"]["readOnlyRootFilesystem"]:
            self.host.configure("mount -n -o remount,bind,ro /")

        # The downward API gives an empty value for a missing label.
        fields = {f"metadata.labels['{name}']": value for name, value in ({ZONE: ""} | self.labels).items()}
        for variable in self.container["env"]:
            source = variable.get("valueFrom")
            value = fields[source["fieldRef"]["fieldPath"]] if source else self._expand(variable["value"])
            self.host.variables[variable["name"]] = value

        words = json.loads(image_instruction("ENTRYPOINT")) + [self._expand(word) for word in self.container["args"]]
        with (cluster.directory / f"{self.name}.log").open("a") as log:
            self.process = Process(self.host.command(words), stdout=log, stderr=log)

    def _expand(self, text: str) -> str:
        return re.sub(r"\$\((\w+)\)", lambda match: self.host.variables.get(match[1], match[0]), text)

    def write_volume(self, cluster: Cluster, name: str) -> Path:
        """Volumes belong to root and to the pod's `fsGroup`."""
        spec = self.template["spec"]
        group = spec["securityContext"]["fsGroup"]
        path = cluster.directory / f"{name}-{self.name}"
        volume = next((volume for volume in spec["volumes"] if volume["name"] == name), None)
        if volume is None:
            [claim] = find(cluster.objects, "StatefulSet")["spec"]["volumeClaimTemplates"]
            assert claim["metadata"]["name"] == name
            shell(f"install -d -g {group} -m 2775 {path}")
            return path

        if "secret" in volume:
            files = cluster.secrets[volume["secret"]["secretName"]]
        else:
            config_map = find(cluster.objects, "ConfigMap")
            assert config_map["metadata"]["name"] == volume["configMap"]["name"]
            files = {file: text.encode() for file, text in config_map["data"].items()}
        project(files, path, group, volume.get("secret", {}).get("defaultMode", 0o644))
        return path

    def probe(self, name: str) -> bool:
        """Sends a probe as the kubelet does: from outside the pod, to its IP address."""
        assert self.process.poll() is None, f"{self.name} has exited"
        probe = self.container[name]
        [port] = [port["containerPort"] for port in self.container["ports"] if port["name"] == probe["httpGet"]["port"]]
        url = f"http://{self.host.url_host}:{port}{probe['httpGet']['path']}"
        command = ["curl", "-fs", "--noproxy", "*", "--max-time", str(probe.get("timeoutSeconds", 1)), url]
        return subprocess.run(command, stdout=subprocess.DEVNULL).returncode == 0

    def wait_until_ready(self) -> None:
        probes = ["startupProbe", "livenessProbe", "readinessProbe"]
        wait_until(f"the probes of {self.name}", lambda: all(self.probe(name) for name in probes), TIMEOUT_SECONDS)

    def run_hook(self) -> subprocess.CompletedProcess[str]:
        command = self.container.get("lifecycle", {}).get("preStop", {}).get("exec", {}).get("command", ["true"])
        return subprocess.run(self.host.command(command), stdin=subprocess.DEVNULL, capture_output=True, text=True)

    def is_endpoint_of(self, service: Object) -> bool:
        is_selected = service["spec"]["selector"].items() <= self.labels.items()
        if not is_selected or service["spec"].get("publishNotReadyAddresses"):
            return bool(is_selected)
        return not self.is_terminating and self.probe("readinessProbe")


class Cluster:
    def __init__(self, binary: Path, directory: Path, release: str = "highwater", namespace: str = "default") -> None:
        self.binary = binary
        self.directory = directory
        self.release = release
        self.namespace = namespace
        self.inside_names = directory / "inside-hosts"
        self.outside_names = directory / "outside-hosts"
        self.is_ipv6 = False
        # By ordinal, the zone that Kubernetes 1.35 copies from a pod's host to its labels.
        self.zones: dict[int, str] = {}
        self.secrets: dict[str, dict[str, bytes]] = {}
        self.options: list[str] = []
        self.objects: list[Object] = []
        self.pods: dict[int, Pod] = {}
        self.crashes: list[str] = []
        self._lock = threading.Lock()
        # Names in public DNS, with their addresses.
        self.public_names = {f"broker-{id}.example.org": f"192.0.2.{id}" for id in range(1, 6)}
        self.public_names["machine.example.org"] = MACHINE_IP
        self.publish()

    def write_secret(self, name: str, files: list[Path]) -> None:
        """Creates or replaces a Secret, and updates the volumes of running pods."""
        self.secrets[name] = {file.name: file.read_bytes() for file in files}
        for pod in self.pods.values():
            for volume in pod.template["spec"]["volumes"]:
                pod.write_volume(self, volume["name"])

    def apply(self, *options: str) -> None:
        """Renders the chart with these options after all earlier ones, and changes no pod yet."""
        self.options += options
        self.objects = render(f"--namespace={self.namespace}", *self.options, release=self.release)
        self.publish()

    def check_update(self, *options: str) -> subprocess.CompletedProcess[str]:
        """Runs the pre-upgrade Job of an update with these options. It sees the objects from before the update."""
        job = find(render(f"--namespace={self.namespace}", *self.options, *options, release=self.release), "Job")
        spec = job["spec"]["template"]["spec"]
        [container] = spec["containers"]
        [mount] = container["volumeMounts"]
        [volume] = spec["volumes"]

        host = Host(self.binary, self.inside_names, ipv6=self.is_ipv6)
        host.user = spec["securityContext"]["runAsUser"]
        if self.objects:
            config_map = find(self.objects, "ConfigMap")
            assert config_map["metadata"]["name"] == volume["configMap"]["name"]
            path = Path(tempfile.mkdtemp(dir=self.directory))
            project({file: text.encode() for file, text in config_map["data"].items()}, path, host.user, 0o644)
            host.mount(path, mount["mountPath"])
        else:
            assert volume["configMap"]["optional"]
        host.configure("mount -n -o remount,bind,ro /")

        try:
            return host.try_run(shlex.join(container["command"]))
        finally:
            host.remove()

    def reconcile(self) -> None:
        """Deletes surplus pods, starts missing ones, and replaces outdated ones from the highest ordinal down."""
        spec = find(self.objects, "StatefulSet")["spec"]
        assert (spec["podManagementPolicy"], spec["updateStrategy"]["type"]) == ("Parallel", "RollingUpdate")
        ordinals = range(spec["ordinals"]["start"], spec["ordinals"]["start"] + spec["replicas"])
        for ordinal in self.pods.keys() - ordinals:
            # Its node was removed from the cluster, and so exits by itself.
            self.pods[ordinal].may_fail = True
            assert self.pods[ordinal].process.wait(TIMEOUT_SECONDS) == 1
            assert self.delete(ordinal).returncode == 0
        for ordinal in ordinals:
            if ordinal not in self.pods:
                self.start(ordinal)

        for ordinal in reversed(ordinals):
            is_held = ordinal in ordinals[: spec["updateStrategy"]["rollingUpdate"]["partition"]]
            if not is_held and self.pods[ordinal].template != spec["template"]:
                hook = self.delete(ordinal)
                assert hook.returncode == 0, hook.stderr
                self.start(ordinal)
            self.pods[ordinal].wait_until_ready()

    def start(self, ordinal: int) -> None:
        self.pods[ordinal] = Pod(self, ordinal)
        self.publish()

    def delete(self, ordinal: int) -> subprocess.CompletedProcess[str]:
        """Runs the hook and sends SIGTERM, and enforces the grace period. Returns the hook's result."""
        pod = self.pods[ordinal]
        deadline = time.monotonic() + pod.template["spec"]["terminationGracePeriodSeconds"]
        pod.is_terminating = True
        self.publish()

        hook = pod.run_hook()
        assert time.monotonic() < deadline, "the hook has used up the grace period"
        if pod.process.poll() is None:
            pod.process.terminate()
            assert pod.process.wait(deadline - time.monotonic()) == 0
        self.kill(ordinal)
        return hook

    def kill(self, ordinal: int) -> None:
        pod = self.pods.pop(ordinal)
        if pod.process.poll() and not pod.may_fail:
            self.crashes.append(f"{pod.name} exited with {pod.process.returncode}")
        pod.process.kill()
        pod.process.wait()
        pod.host.remove()
        self.publish()

    def publish(self) -> None:
        """Updates DNS and the Services' forwarding rules."""
        with self._lock:
            self._publish()

    def _publish(self) -> None:
        names = {}
        rules = []
        for service in [item for item in self.objects if item["kind"] == "Service"]:
            name = service["metadata"]["name"]
            spec = service["spec"]
            for ordinal, pod in list(self.pods.items()):
                if not pod.is_endpoint_of(service):
                    continue
                if spec.get("clusterIP") == "None":
                    assert name == find(self.objects, "StatefulSet")["spec"]["serviceName"]
                    names[f"{pod.name}.{name} {pod.name}.{name}.{self.namespace}.svc"] = pod.host.ip
                    continue

                assert name == f"{self.release}-{ordinal}-external", f"{name} selects {pod.name}"
                for port in spec["ports"]:
                    is_node_port = spec["type"] == "NodePort"
                    source = (MACHINE_IP, port["nodePort"]) if is_node_port else (f"192.0.2.{ordinal}", port["port"])
                    rules.append((port["protocol"].lower(), *source, pod.host.ip, port.get("targetPort", port["port"])))

        forward(rules)
        for path, visible in [(self.inside_names, names | self.public_names), (self.outside_names, self.public_names)]:
            # One write of a fixed size, so that no lookup sees a truncated file.
            text = "127.0.0.1 localhost\n" + "".join(f"{ip} {name}\n" for name, ip in visible.items())
            path.touch()
            with path.open("r+") as file:
                file.write(text.ljust(2047) + "\n")
