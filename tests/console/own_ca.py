"""A single node whose certificates come from openssl, by the steps of the manual."""

import re
import ssl
import subprocess
import unittest
from contextlib import closing
from pathlib import Path

from harness import Cluster, attempt, wait_until

MANUAL = Path(__file__).parents[2] / "docs/operations/certificates.md"
NODE_NAMES = "URI:highwater://highwater/node/1,DNS:node-1.highwater.highwater,DNS:localhost"
# The steps of the manual define the function `issue`, and call it for `node-1` and `client-shop`.
STEPS = re.search(r"## Using your own CA.*?```sh\n(.*?)```", MANUAL.read_text(), re.DOTALL)[1]
TOOLS = (
    r"""
set -euo pipefail
new_ca() { openssl req -x509 -newkey $P256 -noenc -keyout $1.key -out $1.pem -subj /CN=$1; }
sign() {  # NAME CA EXTENSIONS KEY_OPTION...
  openssl req -new -newkey "${@:4}" -noenc -keyout $1.key -subj /CN=$1 |
    openssl x509 -req -CA $2.pem -CAkey $2.key -out $1.pem -extfile <(printf "$3")
}
P256="ec -pkeyopt ec_paramgen_curve:P-256"
"""
    + f"NODE='subjectAltName={NODE_NAMES}\\nextendedKeyUsage=serverAuth,clientAuth'\n"
)


def identity(name):
    return "--certificate", f"{name}.pem", "--key", f"{name}.key"


SHOP = identity("client-shop")


class OwnCaTestCase(unittest.TestCase):
    def setUp(self):
        self.cluster = self.enterContext(closing(Cluster(1)))
        self.home, self.port = self.cluster.directory, self.cluster.port(1)
        self.ports = {"native": self.port, "kafka": self.port + 3, "http": self.port + 4}
        self.shell("new_ca ca\n" + STEPS.replace("broker-1.example.org", "localhost"))

    def shell(self, script):
        result = subprocess.run(["bash", "-c", TOOLS + script], cwd=self.home, capture_output=True, check=False)
        self.assertEqual(result.returncode, 0, result.stderr)
        return result.stdout

    def configure(self, listeners="client_certificates = true", node="node-1", more="", http=""):
        """Writes the config. `listeners` has keys for all listeners, and `more` continues the section `[tls]`."""
        peer, control = (f'"127.0.0.1:{self.port + offset}"' for offset in (1, 2))
        lines = ["[cluster]", "home_groups = 1", f"seeds = [{{ id = 1, peer = {peer}, control = {control} }}]"]
        lines += ["[node]", "id = 1", 'data_dir = "node-1"', f"peer_bind = {peer}", f"control_bind = {control}"]
        lines += ["[tls]", 'ca = "ca.pem"', f'certificate = "{node}.pem"', f'key = "{node}.key"', more]
        for kind, port in self.ports.items():
            lines += ["[[listener]]", f'kind = "{kind}"', f'bind = "127.0.0.1:{port}"', 'tls = "required"', listeners]
            lines += [f'advertised = "localhost:{port}"', f"console = true\n{http}" if kind == "http" else ""]
        (self.home / "node-1.toml").write_text("\n".join(lines))

    def highwater(self, *arguments, input=""):
        """Returns the exit status and all output of a command."""
        result = attempt([self.cluster.binary, *arguments], input, cwd=self.home, env=self.cluster.env)
        return result.returncode, result.stdout + result.stderr

    def client(self, login, words, input=""):
        return self.highwater(
            "--server", f"localhost:{self.port}", "--ca", "ca.pem", *login, *words.split(), input=input
        )

    def succeed(self, login, words, input=""):
        status, output = self.client(login, words, input)
        self.assertEqual(status, 0, output)
        return output

    def principal(self, login):
        return re.search(r"User:[\w.=-]+", self.succeed(login, "security status"))[0]

    def start(self, login=SHOP):
        self.cluster.start(wait=False)

        def is_ready():
            self.cluster.check_running()
            return self.client(login, "cluster status")[0] == 0

        wait_until("the node is ready", is_ready)

    def tls(self, name=None):
        context = ssl.create_default_context(cafile=self.home / "ca.pem")
        # The manual's certificates lack extensions that Python 3.13 demands by default.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        if name:
            context.load_cert_chain(self.home / f"{name}.pem", self.home / f"{name}.key")
        return context
