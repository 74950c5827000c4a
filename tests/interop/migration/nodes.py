"""Three nodes with audit logs, and a shell in which `highwater` reaches them."""
import json
import os
import re

from harness import Cluster, attempt, wait_until
from harness.logins import AUDIENCE, ISSUER, Provider


class Rejected(Exception):
    """A command or a client has reported an error."""


class Nodes(Cluster):
    def start_open(self) -> None:
        (self.directory / "bin").mkdir()
        (self.directory / "bin/highwater").symlink_to(self.binary)
        self.provider = Provider(self.directory / "jwks.json")
        oauth = f'[oauth]\njwks_file = "jwks.json"\nissuer = "{ISSUER}"\naudience = "{AUDIENCE}"\n'
        for node in self.nodes:
            self.serve(node, {r"\Z": oauth, "anonymous = false": "anonymous = true"})
        self.wait_for("highwater cluster status")

    def serve(self, node: int, replacements: dict[str, str]) -> None:
        """Edits a node's config file, and starts or restarts the node."""
        config = self.config_file(node)
        for pattern, replacement in replacements.items():
            config.write_text(re.sub(pattern, replacement, config.read_text()))
        if node in self.processes:
            self.stop(node)
        self.start(node, wait=False, args=["--audit-log", f"audit-{node}.log"])

    def environment(self, user: str) -> dict[str, str]:
        login = {"HIGHWATER_USER": user, "HIGHWATER_PASSWORD_FILE": str(self.directory / f"{user}.password")}
        return self.env | (login if user else {}) | {
            "PATH": f"{self.directory}/bin:{os.environ['PATH']}",
            "HIGHWATER_SERVER": ",".join(self.addresses()),
            "HIGHWATER_CA": str(self.ca),
        }

    def shell(self, script: str, user: str = "") -> str:
        done = attempt(["bash", "-euo", "pipefail", "-c", script], cwd=self.directory, env=self.environment(user))
        if done.returncode:
            raise Rejected(f"{script}: {done.stderr.strip()}")
        return done.stdout

    def wait_for(self, command: str, user: str = "") -> None:
        wait_until(command, lambda: self.shell(command, user) is not None, retry=(Rejected,))

    def events(self, *kinds: str) -> list[dict[str, str]]:
        """Lists the audit events of these kinds on all nodes."""
        logs = (self.directory / f"audit-{node}.log" for node in self.nodes)
        lines = (line for log in logs for line in log.read_text().split("\n")[:-1])
        return [event for event in map(json.loads, lines) if event["event"] in kinds]
