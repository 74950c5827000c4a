"""Three nodes with audit logs, and a shell in which `highwater` reaches them."""
import atexit
import json
import os
import re
import signal
import subprocess
from pathlib import Path

from cluster import NODES, TIMEOUT
from logins import AUDIENCE, ISSUER, Provider

# The distance of each listener from a node's first port, as `highwater dev` assigns them.
PORT_OFFSETS = {"native": 0, "kafka": 4, "remoting": 5, "grpc": 6, "jms": 7}


class Rejected(Exception):
    """A command or a client has reported an error."""


class Nodes:
    def __init__(self, binary: Path, directory: Path, port: int) -> None:
        self.binary, self.directory, self.port = binary, directory, port
        self.ca = directory / "certs/ca.pem"
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.env = {name: value for name, value in os.environ.items() if not name.startswith("HIGHWATER")} | {
            "PATH": f"{directory}/bin:{os.environ['PATH']}",
            "HIGHWATER_SERVER": ",".join(self.addresses("native")),
            "HIGHWATER_CA": str(self.ca),
        }

    def addresses(self, protocol: str) -> list[str]:
        return [f"127.0.0.1:{self.port + 10 * (node - 1) + PORT_OFFSETS[protocol]}" for node in NODES]

    def start(self) -> None:
        # `dev` only writes the certificates and config files: it has no audit logs and no rolling restart.
        command = [str(self.binary), "dev", "--no-console", "--port", str(self.port), "--data-dir", str(self.directory)]
        env = self.env | {"XDG_CONFIG_HOME": str(self.directory)}
        with subprocess.Popen(command, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as dev:
            assert any("is ready" in line for line in dev.stdout or []), "`highwater dev` has failed"
            dev.send_signal(signal.SIGINT)
            dev.communicate()

        (self.directory / "bin").mkdir()
        (self.directory / "bin/highwater").symlink_to(self.binary)
        self.provider = Provider(self.directory / "jwks.json")
        oauth = f'[oauth]\njwks_file = "jwks.json"\nissuer = "{ISSUER}"\naudience = "{AUDIENCE}"\n'
        for node in NODES:
            self.serve(node, {r"\Z": oauth, "anonymous = false": "anonymous = true"})
        self.wait_for("highwater cluster status")

    def serve(self, node: int, replacements: dict[str, str]) -> None:
        """Edits a node's config file, and starts or restarts the node."""
        config = self.directory / f"node-{node}.toml"
        for pattern, replacement in replacements.items():
            config.write_text(re.sub(pattern, replacement, config.read_text()))
        if node in self.processes:
            self.processes[node].terminate()
            self.processes[node].wait(TIMEOUT)
        command = ["highwater", "serve", "--config", str(config), "--audit-log", f"audit-{node}.log"]
        with config.with_suffix(".log").open("a") as log:
            # Linux shares the CPU by session, so in this one a starting JVM would starve the node.
            self.processes[node] = subprocess.Popen(
                command, cwd=self.directory, env=self.env, stdout=log, stderr=log, start_new_session=True
            )
        atexit.register(self.processes[node].kill)

    def login(self, user: str) -> dict[str, str]:
        file = self.directory / f"{user}.password"
        return {"HIGHWATER_USER": user, "HIGHWATER_PASSWORD_FILE": str(file)} if user else {}

    def shell(self, script: str, user: str = "") -> str:
        command, env = ["bash", "-euo", "pipefail", "-c", script], self.env | self.login(user)
        done = subprocess.run(command, cwd=self.directory, env=env, capture_output=True, text=True, timeout=TIMEOUT)
        if done.returncode:
            raise Rejected(f"{script}: {done.stderr.strip()}")
        return done.stdout

    def wait_for(self, command: str, user: str = "") -> None:
        self.shell(f"until {command}; do sleep 0.5; done", user)

    def events(self, *kinds: str) -> list[dict[str, str]]:
        """Lists the audit events of these kinds on all nodes."""
        lines = (line for node in NODES for line in (self.directory / f"audit-{node}.log").read_text().split("\n")[:-1])
        return [event for event in map(json.loads, lines) if event["event"] in kinds]
