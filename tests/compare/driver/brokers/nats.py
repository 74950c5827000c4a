"""NATS JetStream, built from its Go module."""
import json

from compare.driver.commands import execute
from compare.driver.network import NODES

from .base import Broker

VERSION = "2.15.3"


class Nats(Broker):
    protocol = "nats"
    # Its election timeouts have no setting, and it starts quickly.
    is_paused_between_turns = False

    def install(self) -> str:
        execute(["go", "install", f"github.com/nats-io/nats-server/v2@v{VERSION}"], {"GOBIN": str(self.home)})
        return VERSION

    def launch(self) -> None:
        routes = self.addresses(10)
        for node in NODES:
            config = {
                "server_name": f"node{node}",
                "listen": self.servers[node],
                "jetstream": {"store_dir": f"node{node}", "sync_interval": "always"},
                "cluster": {"name": "compare", "listen": routes[node], "routes": [f"nats://{it}" for it in routes]},
            }
            self.spawn(f"node{node}", node, [self.home / "nats-server", "-c", self.write(f"node{node}.conf", json.dumps(config, indent=2))])
        for node in NODES:
            self.wait_for_output(f"node{node}", "metadata leader")
