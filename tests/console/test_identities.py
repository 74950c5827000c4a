"""Certificates from openssl and JWTs of several issuers, on a single node."""

import base64
import json
import socket
import ssl
import struct
import time
from concurrent.futures import ThreadPoolExecutor

from console.cluster import Api, send
from console.own_ca import SHOP, OwnCaTestCase, identity
from harness import Program, wait_until

BYTE_ORDER_MARK = b"\xef\xbb\xbf"
CHAIN = 'sign mid ca basicConstraints=critical,CA:true $P256; sign it mid "$NODE" $P256; '

# Each script damages `it.pem` or `it.key`, and is followed by the files of which a check must name one.
UNUSABLE = {
    "another key": ("cp client-shop.key it.key", "it.key"),
    "P-521": ('sign it ca "$NODE" ec -pkeyopt ec_paramgen_curve:P-521', "it.key"),
    "secp256k1": ('sign it ca "$NODE" ec -pkeyopt ec_paramgen_curve:secp256k1', "it.key"),
    "RSA with 1024 bits": ('sign it ca "$NODE" rsa:1024', "it.key"),
    "Ed448": ('sign it ca "$NODE" ed448', "it.key"),
    "encrypted PKCS#8": ("openssl pkey -in node-1.key -aes256 -passout pass:secret -out it.key", "it.key"),
    "encrypted SEC1": ("openssl ec -in node-1.key -aes256 -passout pass:secret -out it.key", "it.key"),
    "DER key": ("openssl pkey -in node-1.key -outform DER -out it.key", "it.key"),
    "UTF-16 key": ("iconv -t UTF-16 node-1.key > it.key", "it.key"),
    "public key": ("openssl pkey -in node-1.key -pubout -out it.key", "it.key"),
    "DER certificate": ("openssl x509 -in node-1.pem -outform DER -out it.pem", "it.pem"),
    "UTF-16 certificate": ("iconv -t UTF-16 node-1.pem > it.pem", "it.pem"),
    "empty certificate": (": > it.pem", "it.pem"),
    "truncated certificate": ("head -n 5 node-1.pem > it.pem", "it.pem"),
    "certificate without a line": ("sed 4d node-1.pem > it.pem", "it.pem"),
    "wrong order": (CHAIN + "cat mid.pem it.pem > chain; mv chain it.pem", "it.pem"),
}
UNUSABLE_FOR_NODES = {
    "missing intermediate": (CHAIN, "it.pem"),
    "another CA": ('new_ca other; sign it other "$NODE" $P256', "it.pem"),
    "no URI": ("sign it ca subjectAltName=DNS:localhost $P256", "it.pem"),
    "no serverAuth": ('sign it ca "${NODE/serverAuth,}" $P256', "it.pem"),
    "another cluster": ('sign it ca "${NODE//highwater\\/node/other/node}" $P256', "it.pem"),
}


def encode(data):
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


class Identities(OwnCaTestCase):
    def test_steps_of_the_manual_give_a_working_node_and_client(self):
        self.configure()
        self.assertEqual(self.highwater("config", "check", "node-1.toml")[0], 0)
        self.start()
        self.assertEqual(self.principal(SHOP), "User:shop")
        self.succeed(SHOP, "topic create orders")
        self.succeed(SHOP, "produce orders", "first\n")
        self.assertIn("first", self.succeed(SHOP, "consume orders --from earliest"))

    def test_patterns_map_a_common_name_or_a_uri_to_a_user(self):
        patterns = '["uri:spiffe://example.org/sa/{user}", "cn:{user}.apps.example.org"]'
        self.configure(f'client_certificates = true\nclient_ca = "company.pem"\ncertificate_users = {patterns}')
        rows = [
            ("billing.apps.example.org", "DNS:example.org", "User:billing"),
            ("pod", "URI:https://example.org,URI:spiffe://example.org/sa/mailer", "User:mailer"),
            ("second.apps.example.org", "URI:spiffe://example.org/sa/first", "User:first"),
            ("billing.apps.example.org.test", "URI:spiffe://example.com/sa/mailer", "User:ANONYMOUS"),
            ("host", "DNS:billing.apps.example.org", "User:ANONYMOUS"),
        ]
        self.shell("new_ca company\n" + "\n".join(f"sign {cn} company subjectAltName={it} $P256" for cn, it, _ in rows))
        self.start(identity(rows[0][0]))
        for name, _, principal in rows:
            with self.subTest(name):
                self.assertEqual(self.principal(identity(name)), principal)

    def test_subject_pattern_gives_kafkas_principal_only_to_a_subject_with_just_a_common_name(self):
        self.configure('client_certificates = true\nclient_ca = "company.pem"\ncertificate_users = ["dn:{user}"]')
        self.shell(
            "new_ca company; sign shop company subjectAltName=DNS:example.org $P256\n"
            "openssl req -new -newkey $P256 -noenc -keyout other.key -subj /O=other/CN=shop |\n"
            "openssl x509 -req -CA company.pem -CAkey company.key -out other.pem "
            "-extfile <(echo subjectAltName=DNS:example.org)"
        )
        self.start(identity("shop"))
        self.assertEqual(self.principal(identity("shop")), "User:CN=shop")
        self.assertEqual(self.principal(identity("other")), "User:ANONYMOUS")

    def test_chains_with_byte_order_marks_and_crlf_work_for_each_type_of_key(self):
        client = "subjectAltName=URI:highwater://highwater/client/shop"
        for key in ("$P256", "ec -pkeyopt ec_paramgen_curve:P-384", "rsa:2048", "ed25519"):
            with self.subTest(key):
                self.shell(CHAIN + f'sign it mid "$NODE" {key}; sign app mid {client} {key}')
                for name in ("ca.pem", "mid.pem", "it.pem", "it.key", "app.pem", "app.key"):
                    lines = (self.home / name).read_bytes().removeprefix(BYTE_ORDER_MARK).splitlines()
                    (self.home / name).write_bytes(BYTE_ORDER_MARK + b"\r\n".join([*lines, b""]))
                self.shell("cat mid.pem >> it.pem; cat mid.pem >> app.pem")
                self.configure(node="it")
                status, output = self.highwater("config", "check", "node-1.toml")
                self.assertEqual(status, 0, output)
                self.start(identity("app"))
                try:
                    self.assertEqual(self.principal(identity("app")), "User:shop")
                finally:
                    self.cluster.stop()

    def assert_checks_name(self, name):
        for command in ("config check", "doctor --config"):
            with self.subTest(command):
                status, output = self.highwater(*command.split(), "node-1.toml")
                # `doctor` may also find problems with the machine, and warns of a certificate that expires soon.
                lines = [it for it in output.splitlines() if command == "config check" or "  failed  " in it]
                self.assertEqual(status, 1, output)
                self.assertIn(name, "\n".join(lines), output)

    def assert_all_reject(self, name):
        self.assert_checks_name(name)
        self.assertNotEqual(self.highwater("serve", "--config", "node-1.toml")[0], 0)

    def test_checks_name_each_key_or_chain_on_which_the_node_fails(self):
        uses = (
            ("node", {"node": "it"}, UNUSABLE | UNUSABLE_FOR_NODES),
            ("listener", {"http": 'certificate = "it.pem"\nkey = "it.key"'}, UNUSABLE),
        )
        for use, options, rows in uses:
            self.configure(**options)
            for problem, (script, name) in rows.items():
                with self.subTest(use=use, problem=problem):
                    self.shell("cp node-1.pem it.pem; cp node-1.key it.key; " + script)
                    self.assert_all_reject(name)

    def test_checks_name_a_certificate_with_which_a_node_cannot_connect_to_its_peers(self):
        self.shell('sign it ca "${NODE%,clientAuth}" $P256')
        self.configure(node="it")
        config = self.home / "node-1.toml"
        peer = f'{{ id = 2, peer = "127.0.0.1:{self.port + 8}", control = "127.0.0.1:{self.port + 9}" }}'
        config.write_text(config.read_text().replace(" }]", f" }}, {peer}]", 1))
        self.assert_checks_name("it.pem")

    def test_checks_name_each_ca_or_revocation_list_on_which_the_node_fails(self):
        uses = {"client_ca": {"http": 'client_ca = "it.pem"'}, "revoked": {"more": 'revoked = "it.pem"'}}
        for use, options in uses.items():
            self.configure(**options)
            for problem in ("DER certificate", "UTF-16 certificate", "certificate without a line"):
                with self.subTest(use=use, problem=problem):
                    self.shell(UNUSABLE[problem][0])
                    self.assert_all_reject("it.pem")

    def revoke(self, name):
        """Replaces the revocation list with one that also has this certificate."""
        self.shell(f"""
            touch index; echo 01 > number
            printf '[ca]\\ndefault_ca=it\\n[it]\\ndatabase=index\\ncrlnumber=number\\ndefault_md=sha256\\n' > ca.cnf
            ca() {{ openssl ca -config ca.cnf -cert ca.pem -keyfile ca.key "$@"; }}
            ca -revoke {name}.pem; ca -gencrl -crldays 30 -out next.pem; mv next.pem revoked.pem""")

    def connect(self, kind, name):
        """Returns a connection on which the node has responded to a request."""
        plain = socket.create_connection(("127.0.0.1", self.ports[kind]), 30)
        connection = self.enterContext(self.tls(name).wrap_socket(plain, server_hostname="localhost"))
        self.assertTrue(self.responds(kind, connection))
        return connection

    def responds(self, kind, connection):
        """Sends ApiVersions or a health check, and reads the response."""
        api_versions = struct.pack(">ihhih", 10, 18, 0, 1, -1)
        request = api_versions if kind == "kafka" else b"HEAD /health/live HTTP/1.1\r\nHost: localhost\r\n\r\n"

        def exchange():
            try:
                connection.sendall(request)
                return bool(connection.recv(65536))
            except (ConnectionError, ssl.SSLError):
                return False

        # Python leaves a broken pipe in OpenSSL's error queue, and raises it again on the thread's next socket.
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(exchange).result()

    def test_revoking_a_certificate_ends_its_open_connections(self):
        self.shell(
            "for it in old admin; do sign $it ca subjectAltName=URI:highwater://highwater/client/$it $P256; done"
        )
        self.revoke("old")
        self.configure(more='revoked = "revoked.pem"')
        self.start()
        admin = identity("admin")
        self.succeed(admin, "topic create orders")
        self.succeed(admin, "produce orders", "before\n")

        command = [self.cluster.binary, "--server", f"localhost:{self.port}", "--ca", "ca.pem", *SHOP]
        command += ["consume", "orders", "--from", "earliest", "--follow"]
        consumer = self.enterContext(Program(command, cwd=self.home, env=self.cluster.env))
        self.assertIn("before", wait_until("a record is printed", consumer.lines)[0])
        kinds = "kafka", "http"
        revoked, others = ({kind: self.connect(kind, name) for kind in kinds} for name in ("client-shop", "admin"))

        def has_native_connection():
            clients = json.loads(self.succeed(admin, "client list -o json"))
            return any(it["user"] == "shop" and it["protocol"] == "native" and it["connections"] for it in clients)

        self.assertTrue(has_native_connection())
        self.revoke("client-shop")
        started, is_open = time.monotonic(), {"native": has_native_connection}
        is_open |= {kind: lambda kind=kind: self.responds(kind, revoked[kind]) for kind in kinds}

        def all_are_closed():
            for kind in [kind for kind, check in is_open.items() if not check()]:
                print(f"{kind} closed after {time.monotonic() - started:.1f} s", end="; ", flush=True)
                del is_open[kind]
            self.assertTrue(all(self.responds(*it) for it in others.items()), "another certificate's connection ended")
            return not is_open

        wait_until("all connections of the certificate are closed", all_are_closed, timeout=30)
        self.succeed(admin, "produce orders", "after\n")
        self.assertNotEqual(self.client(SHOP, "topic list")[0], 0)
        self.assertNotIn("after", consumer.out.read_text())

    def jwt(self, key, issuer, **claims):
        """Writes a token that `key` has signed, and returns the options that log in with it."""
        claims = {"iss": issuer, "aud": "highwater", "sub": "ann", "exp": int(time.time()) + 900, **claims}
        signed = ".".join(encode(json.dumps(it).encode()) for it in ({"alg": "EdDSA", "kid": "1"}, claims))
        (self.home / "signed").write_text(signed)
        signature = self.shell(f"openssl pkeyutl -sign -rawin -inkey {key}.key -in signed")
        (self.home / "jwt").write_bytes(BYTE_ORDER_MARK + f"{signed}.{encode(signature)}\r\n".encode())
        return "--token-file", "jwt"

    def test_jwts_of_two_issuers_get_their_own_users_and_groups(self):
        sections = []
        for section, name in (("[oauth]", "sso"), ("[[oauth.providers]]", "k8s")):
            public = self.shell(
                f"openssl genpkey -algorithm ed25519 | tee {name}.key | openssl pkey -pubout -outform DER"
            )
            keys = {"keys": [{"kty": "OKP", "crv": "Ed25519", "kid": "1", "x": encode(public[-32:])}]}
            (self.home / f"{name}.json").write_bytes(BYTE_ORDER_MARK + json.dumps(keys).encode() + b"\r\n")
            sections += [section, f'jwks_file = "{name}.json"', f'issuer = "{name}"', 'audience = "highwater"']
            sections += [f'user_prefix = "{name}-"', f'group_prefix = "{name}-"', 'groups_claim = "realm.roles"']
        self.configure(listeners="", more="\n".join(sections))
        self.start(())
        for words in (
            "topic create reports",
            "acl add sso-root --role admin",
            "acl add Group:sso-analysts --role consumer --topic reports",
        ):
            self.succeed((), words)
        self.succeed((), "produce reports", "figures\n")
        self.succeed(self.jwt("sso", "sso", sub="root"), "security enforce")

        for issuer in ("sso", "k8s"):
            self.assertEqual(self.principal(self.jwt(issuer, issuer)), f"User:{issuer}-ann")
        analyst = {"realm": {"roles": ["staff", "analysts"]}}
        rows = [
            ("sso", "sso", analyst, 200),
            ("sso", "sso", {"realm": {"roles": "analysts"}}, 200),
            ("sso", "sso", {"realm": {"roles": ["staff"]}}, 404),
            ("sso", "sso", {"roles": ["analysts"]}, 404),
            ("sso", "sso", {"sub": "analysts"}, 404),
            ("k8s", "k8s", analyst, 404),
            ("k8s", "k8s", {"sub": "root"}, 404),
            ("k8s", "sso", analyst, 401),
            ("sso", "other", analyst, 401),
            ("sso", "sso", {**analyst, "aud": "other"}, 401),
        ]
        for key, issuer, claims, status in rows:
            with self.subTest(key=key, issuer=issuer, claims=claims):
                _, output = self.client(self.jwt(key, issuer, **claims), "consume reports --from earliest")
                self.assertEqual("figures" in output, status == 200, output)
                url, token = (
                    f"https://localhost:{self.ports['http']}",
                    (self.home / "jwt").read_text("utf-8-sig").strip(),
                )
                response = send(
                    url, "GET", "/api/v1/topics/reports/records", None, Api(url, None, token).headers, self.tls()
                )
                self.assertEqual(response.status, status, response.text)
