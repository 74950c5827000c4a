"""Bearer tokens, and certificates that have only a common name."""

import base64
import json
import time
from collections.abc import Iterator

import pytest

from harness import free_ports, options, require_programs, run, wait_until
from harness.apache_kafka import MODULES
from interop.mirror.mirrors import Setup, assert_same_records, start
from interop.mirror.old_kafka import OldKafka

VERSION_3 = "basicConstraints=CA:FALSE"
# The common name, the days of validity and the extension of each listener's certificate. Without an extension, OpenSSL
# before 3.2 writes X.509 version 1.
CERTIFICATES = {
    "V3": ("127.0.0.1", 2, VERSION_3),
    "V1": ("127.0.0.1", 2, ""),
    "V1TLS12": ("127.0.0.1", 2, ""),
    "V1EXPIRED": ("127.0.0.1", 0, ""),
    "V1OTHER": ("other", 2, ""),
    "V3OTHER": ("other", 2, VERSION_3),
    "V3LIMITED": ("127.0.0.1", 2, VERSION_3),
    "ALTERNATIVE": ("127.0.0.1", 2, "subjectAltName=DNS:other"),
}


@pytest.fixture(scope="module")
def setup() -> Iterator[Setup]:
    require_programs("openssl")
    kafka = OldKafka("2.8", options.new_directory("logins"))
    kafka.secrets.mkdir()
    kafka.ports |= {name: free_ports(1) for name in [*CERTIFICATES, "OAUTH"]}

    def openssl(arguments: str) -> None:
        run(["openssl", *arguments.split()], cwd=kafka.secrets)

    # The second CA has the name of the first, but another key.
    for name in ("ca", "impostor"):
        openssl(f"req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=ca -out {name}.pem -keyout {name}.key")
    limit = "-addext nameConstraints=critical,permitted;DNS:.team.example"
    openssl(f"req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=limited {limit} -out limited.pem -keyout limited.key")
    openssl("genrsa -out broker.key 2048")
    protocols = ",".join(f"{name}:SSL" for name in CERTIFICATES)
    config: dict[str, object] = {
        "listener.security.protocol.map": f"PLAINTEXT:PLAINTEXT,OAUTH:SASL_PLAINTEXT,{protocols}",
        "num.network.threads": 1,
        "ssl.keystore.type": "PKCS12",
        "ssl.keystore.password": "password",
        "listener.name.v1tls12.ssl.enabled.protocols": "TLSv1.2",
        "sasl.enabled.mechanisms": "OAUTHBEARER",
        "connections.max.reauth.ms": 4_000,
        "listener.name.oauth.oauthbearer.sasl.jaas.config": (
            f'{MODULES}.oauthbearer.OAuthBearerLoginModule required unsecuredLoginStringClaim_sub="broker";'
        ),
    }
    for name, (common_name, days, extension) in CERTIFICATES.items():
        (kafka.secrets / "extension").write_text(extension)
        openssl(f"req -new -key broker.key -subj /O=shop/CN={common_name} -out request.pem")
        extensions = "-extfile extension" if extension else ""
        ca = "limited" if name == "V3LIMITED" else "ca"
        openssl(f"x509 -req -in request.pem -CA {ca}.pem -CAkey {ca}.key -days {days} {extensions} -out {name}.pem")
        openssl(f"pkcs12 -export -in {name}.pem -inkey broker.key -out {name}.p12 -passout pass:password")
        config[f"listener.name.{name.lower()}.ssl.keystore.location"] = kafka.secrets / f"{name}.p12"
    kafka.config = config

    with start(kafka) as started:
        started.source.produce(started.source.create("checked"), ["a", "b", "c"])
        yield started


@pytest.mark.parametrize(
    ("listener", "parameters", "cause"),
    [
        *((name, "ca=ca.pem&common_name=true", None) for name in ("V3", "V1", "V1TLS12")),
        *((name, "ca=ca.pem&server_name=other", None) for name in ("V3OTHER", "V1OTHER")),
        *((name, "ca=ca.pem", "add common_name=true") for name in ("V3", "V1")),
        *((name, "ca=impostor.pem&common_name=true", "invalid peer certificate") for name in ("V3", "V1")),
        *((name, "ca=ca.pem&common_name=true", "not valid for name") for name in ("V3OTHER", "V1OTHER", "ALTERNATIVE")),
        ("V3OTHER", "ca=ca.pem&server_name=other&common_name=false", "not valid for name"),
        ("V3LIMITED", "ca=limited.pem&common_name=true", "name constraints"),
        ("V1EXPIRED", "ca=ca.pem&common_name=true", "xpired"),
    ],
)
def test_common_name(setup: Setup, listener: str, parameters: str, cause: str | None) -> None:
    url = f"kafka://{setup.kafka.addresses(listener)}?{parameters}"
    output = setup.highwater.mirror("check", "--from", url, "--topics", "checked", succeeds=cause is None)
    assert (cause or "checked") in output, output


def test_bearer_token_is_read_for_each_session(setup: Setup) -> None:
    def write_token(seconds: float) -> None:
        """Writes an unsigned JWT, which Kafka's default validator accepts."""
        parts = [{"alg": "none"}, {"sub": "mirror", "iat": time.time() - 100, "exp": time.time() + seconds}]
        encoded = (base64.urlsafe_b64encode(json.dumps(part).encode()).decode().rstrip("=") for part in parts)
        (setup.kafka.secrets / "token").write_text(".".join(encoded) + ".\n")

    source, highwater = setup.source, setup.highwater
    arguments = "--from", f"kafka://{setup.kafka.addresses('OAUTH')}?token_file=token", "--topics", "bearer"
    topic = source.create("bearer")
    write_token(-10)
    assert "has rejected the token" in highwater.mirror("check", *arguments, succeeds=False)

    write_token(600)
    highwater.mirror("create", topic, *arguments)
    source.produce(topic, ["a", "b", "c"])
    assert_same_records(setup, topic, topic)

    write_token(-10)
    wait_until("the rejection", lambda: "has rejected the token" in highwater.run("mirror", "status", topic).stdout)
    write_token(600)
    source.produce(topic, ["d", "e", "f"])
    wait_until("a new session", lambda: not highwater.status(topic)["problems"])
    assert_same_records(setup, topic, topic)
