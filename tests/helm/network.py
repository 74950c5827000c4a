"""Hosts that are network and mount namespaces, each with its own `/etc`, `/var/lib` and `/usr/local/bin`.

The test's own namespace, which a fixture creates, is the router. Hosts inside the cluster reach each other. A host
outside has a route only to the external addresses, which the router forwards as a load balancer would.
"""

import itertools
import subprocess
from collections.abc import Sequence
from pathlib import Path

PATH = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
EXTERNAL_NETWORK = "192.0.2.0/24"
TIMEOUT_SECONDS = 120

_host_numbers = itertools.count(1)


def shell(script: str) -> None:
    subprocess.run(["bash", "-ec", script], check=True)


class Host:
    def __init__(self, binary: Path, names: Path, routes: str = "default", *, ipv6: bool = False) -> None:
        """`names` becomes the host's `/etc/hosts`. With `ipv6`, its only IPv4 address is that of loopback."""
        setup = f"""
            for directory in /usr/local/bin /var/lib /etc; do mount -n -t tmpfs -o mode=755 none $directory; done
            touch /usr/local/bin/highwater /etc/hosts
            mount -n --bind '{binary}' /usr/local/bin/highwater
            mount -n --bind '{names}' /etc/hosts
            echo 'hosts: files' > /etc/nsswitch.conf
            echo ready
            exec cat"""
        command = ["unshare", "--net", "--mount", "--propagation", "private", "sh", "-ec", setup]
        self._holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env={"PATH": PATH})
        assert self._holder.stdout and self._holder.stdout.readline() == b"ready\n"

        number = next(_host_numbers)
        prefix, suffix = (f"fd78:{number}::", "/64 nodad") if ipv6 else (f"10.78.{number}.", "/24")
        self.ip = f"{prefix}2"
        self.url_host = f"[{self.ip}]" if ipv6 else self.ip
        self.user = 0
        self.directory = "/"
        self.variables: dict[str, str] = {}
        shell(f"""ip link add h{number} type veth peer name eth0 netns {self._holder.pid}
                  ip addr add {prefix}1{suffix} dev h{number}; ip link set h{number} up""")
        self.configure(f"""ip link set lo up; ip addr add {self.ip}{suffix} dev eth0; ip link set eth0 up
                           ip route add {routes} via {prefix}1""")

    def _enter(self, user: int) -> list[str]:
        return ["nsenter", f"--target={self._holder.pid}", "--net", "--mount", f"-S{user}", f"-G{user}"]

    def configure(self, script: str) -> None:
        """Runs a script as root."""
        subprocess.run([*self._enter(0), "bash", "--norc", "-ec", script], env={"PATH": PATH}, check=True)

    def mount(self, source: Path, target: str) -> None:
        assert target.startswith(("/etc/", "/var/lib/")), target
        self.configure(f"mkdir -p {target}; mount -n --bind '{source}' {target}")

    def command(self, words: Sequence[str]) -> list[str]:
        variables = [f"{name}={value}" for name, value in {"PATH": PATH, **self.variables}.items()]
        return [*self._enter(self.user), "env", "-i", "-C", self.directory, *variables, *words]

    def try_run(self, script: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        command = self.command(["bash", "--norc", "-ec", script])
        return subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)

    def run(self, script: str, stdin: str = "") -> str:
        result = self.try_run(script, stdin)
        assert result.returncode == 0, f"`{script}` failed: {result.stdout}{result.stderr}"
        return result.stdout

    def remove(self) -> None:
        self._holder.communicate()


def forward(rules: list[tuple[str, str, int, str, int]]) -> None:
    """Replaces the router's NAT rules. Each has a protocol, an external address and port, and those of its target."""
    lines = ["ip daddr {1} {0} dport {2} dnat to {3}:{4}".format(*rule) for rule in rules]
    script = "\n".join(
        [
            "flush ruleset",
            "table ip services {",
            "chain inbound { type nat hook prerouting priority dstnat;",
            *lines,
            "}",
            "chain outbound { type nat hook postrouting priority srcnat; ct status dnat masquerade; }",
            "}",
        ]
    )
    subprocess.run(["nft", "-f", "-"], input=script, text=True, check=True)
