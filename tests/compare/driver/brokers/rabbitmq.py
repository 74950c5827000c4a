"""RabbitMQ from conda-forge, or else from the system's package: three nodes with quorum queues."""
import os
import secrets
import shutil
from pathlib import Path

from compare.driver.commands import execute
from compare.driver.network import NODES
from harness import NotRun

from .base import DAY_MS, Broker, find

VERSION = "4.2.5"
# The script on the PATH is a wrapper that switches to the service's user and directories.
SYSTEM_SCRIPT = Path("/usr/lib/rabbitmq/bin/rabbitmq-server")
# The syslog library opens a UDP socket even when it is not used.
ADVANCED_CONFIG = """[
  {rabbit, [{quorum_commands_soft_limit, 1024}]},
  {syslog, [{protocol, {rfc3164, udp, [{ip, {127,0,0,1}}]}}]}
].
"""
# Schedulers that wait busily would take the shared cores from the other nodes.
NO_BUSY_WAITING = "+sbwt none +sbwtdcpu none +sbwtdio none"


def erlang_address(address: str) -> str:
    return "{" + address.replace(".", ",") + "}"


class RabbitMq(Broker):
    protocol = "rabbitmq"

    def install(self) -> str:
        prefix = self.home / VERSION
        self.script = prefix / "lib/rabbitmq/sbin/rabbitmq-server"
        self.path = f"{prefix / 'bin'}:{os.environ['PATH']}"
        if not self.script.exists() and shutil.which("micromamba"):
            execute(["micromamba", "create", "-q", "-y", "-p", prefix, "-c", "conda-forge", f"rabbitmq-server={VERSION}"])
        if self.script.exists():
            return VERSION
        if not SYSTEM_SCRIPT.exists():
            raise NotRun("neither micromamba nor the package rabbitmq-server is installed")
        self.script = SYSTEM_SCRIPT.resolve()
        return find(r"/rabbit-([\d.]+)", " ".join(map(str, self.script.parents[1].glob("plugins/rabbit-*"))))

    def launch(self) -> None:
        self.write(".erlang.cookie", secrets.token_hex()).chmod(0o400)
        # By address. On loopback, all nodes share one name and one port mapper.
        host_names = {it.address: f"host{node}" for node, it in enumerate(self.hosts)} | {"127.0.0.1": "localhost"}
        names = [f"node{node}@{host_names[self.hosts[node].address]}" for node in NODES]
        inetrc = "".join(f'{{host, {erlang_address(address)}, ["{name}"]}}.\n' for address, name in host_names.items())
        env = {
            "PATH": self.path,
            "HOME": str(self.data),
            "ERL_EPMD_PORT": str(self.port + 20),
            "ERL_INETRC": str(self.write("inetrc", "{lookup, [file]}.\n" + inetrc)),
            "RABBITMQ_CONF_ENV_FILE": str(self.write("env.conf", "")),
            "RABBITMQ_ADVANCED_CONFIG_FILE": str(self.write("advanced.config", ADVANCED_CONFIG)),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(self.write("plugins", "[].\n")),
            "RABBITMQ_MNESIA_BASE": str(self.data),
            "RABBITMQ_LOG_BASE": str(self.data),
        }
        for host in dict.fromkeys(self.hosts):
            node = self.hosts.index(host)
            self.spawn(f"epmd{node}", node, ["epmd"], env | {"ERL_EPMD_ADDRESS": host.address})

        # One after the other, so that each finds the cluster of the first.
        for node in NODES:
            lines = [f"listeners.tcp.1 = {self.servers[node]}", "log.console = true", "loopback_users = none"]
            lines += ["cluster_formation.peer_discovery_backend = classic_config", f"cluster_formation.classic_config.nodes.1 = {names[0]}"]
            # If RabbitMQ starts the distribution itself, it first probes the port on all addresses.
            port = self.port + 10 + node
            distribution = f"-sname {names[node]} -kernel inet_dist_listen_min {port} -kernel inet_dist_listen_max {port}"
            self.spawn(f"node{node}", node, [self.script], env | {
                "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": f"{distribution} -kernel net_ticktime {DAY_MS // 1000} {NO_BUSY_WAITING}",
                # These also reach the helper nodes that RabbitMQ starts.
                "ERL_AFLAGS": f"-start_epmd false -kernel inet_dist_use_interface {erlang_address(self.hosts[node].address)}",
                "RABBITMQ_NODENAME": names[node],
                "RABBITMQ_DIST_PORT": str(port),
                "RABBITMQ_CONFIG_FILE": str(self.write(f"node{node}.conf", "\n".join(lines) + "\n")),
            })
            self.wait_for_output(f"node{node}", "Server startup complete")

        # Nodes that failed to join would each hold unreplicated queues.
        for node in NODES[1:]:
            self.wait_for_output("node0", f"rabbit on node {names[node]} up")
