"""Credentials in the forms that the clients take, and an OAuth provider's keys and tokens."""
import base64
import itertools
import json
import time
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from cryptography.hazmat.primitives.serialization import pkcs12

ISSUER, AUDIENCE = "https://login.example.org", "highwater"
JAAS_MODULES = {"SCRAM": "scram.ScramLoginModule", "PLAIN": "plain.PlainLoginModule", "OAUTHBEARER": "oauthbearer.OAuthBearerLoginModule"}


def base64url(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


class Provider:
    """Issues JWTs."""

    def __init__(self, jwks_file):
        self.key = rsa.generate_private_key(65537, 2048)
        modulus = base64url(self.key.public_key().public_numbers().n.to_bytes(256, "big"))
        jwks_file.write_text(json.dumps({"keys": [{"kty": "RSA", "kid": "1", "n": modulus, "e": "AQAB"}]}))

    def write_token(self, file, user, lifetime=3600):
        now = int(time.time())
        parts = {"alg": "RS256", "kid": "1"}, {"iss": ISSUER, "aud": AUDIENCE, "sub": user, "iat": now, "exp": now + lifetime}
        signed = ".".join(base64url(json.dumps(part).encode()) for part in parts)
        new = file.with_suffix(".new")
        new.write_text(f"{signed}.{base64url(self.key.sign(signed.encode(), padding.PKCS1v15(), hashes.SHA256()))}")
        return new.replace(file)


class Login:
    """A way to log in. `settings` has `mechanism` with `user` and `password` or with `token_file`, or else `certificate` and `key`.
    With `ca`, the connection uses TLS."""

    count = itertools.count()

    def __init__(self, directory, servers, **settings):
        self.servers, self.settings = servers, {name: str(value) for name, value in settings.items()}
        number = next(self.count)
        self.java_file, librdkafka_file = (directory / f"login-{number}.{suffix}" for suffix in ("properties", "conf"))
        for file, config in (self.java_file, self.for_java()), (librdkafka_file, self.for_librdkafka()):
            file.write_text("".join(f"{name}={value}\n" for name, value in config.items() if value))
        self.env = {"LOGIN": json.dumps(self.settings), "KCAT_CONFIG": str(librdkafka_file)}

    def protocol(self):
        return ("SASL_" if "mechanism" in self.settings else "") + ("SSL" if "ca" in self.settings else "PLAINTEXT")

    def for_librdkafka(self):
        names = {"mechanism": "sasl.mechanism", "user": "sasl.username", "password": "sasl.password", "ca": "ssl.ca.location",
                 "certificate": "ssl.certificate.location", "key": "ssl.key.location"}
        return {"security.protocol": self.protocol(), **{name: self.settings.get(key) for key, name in names.items()}}

    def for_java(self):
        get = self.settings.get
        config = {"security.protocol": self.protocol(), "sasl.mechanism": get("mechanism")}
        if get("ca"):
            config |= {"ssl.truststore.type": "PEM", "ssl.truststore.location": get("ca")}
        if get("certificate"):
            # The Java client reads only some types of keys from PEM files, but all from PKCS #12.
            key = serialization.load_pem_private_key(Path(get("key")).read_bytes(), None)
            certificate = x509.load_pem_x509_certificate(Path(get("certificate")).read_bytes())
            store = self.java_file.with_suffix(".p12")
            store.write_bytes(pkcs12.serialize_key_and_certificates(b"client", key, certificate, None, serialization.BestAvailableEncryption(b"secret")))
            config |= {"ssl.keystore.type": "PKCS12", "ssl.keystore.location": store, "ssl.keystore.password": "secret"}
        if get("mechanism"):
            module = JAAS_MODULES[get("mechanism").split("-")[0]]
            options = f'username="{get("user")}" password="{get("password")}"' if get("user") else ""
            config["sasl.jaas.config"] = f"org.apache.kafka.common.security.{module} required {options};"
        if get("token_file"):
            config |= {
                "sasl.login.callback.handler.class": "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginCallbackHandler",
                "sasl.oauthbearer.token.endpoint.url": f"file:{get('token_file')}",
                "sasl.login.refresh.window.factor": "0.5", "sasl.login.refresh.min.period.seconds": "0", "sasl.login.refresh.buffer.seconds": "0",
            }
        return config
