"""SeaweedFS on loopback, a minimal S3 client, and a proxy that delays requests."""

import hashlib
import hmac
import http.client
import json
import os
import re
import shutil
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from urllib.parse import quote

from harness import TIMEOUT, free_ports, wait_until
from harness.programs import Command, Process
from harness.tools import install_conda

BUCKET, PREFIX = "highwater", "tests"
ACCESS_KEY, SECRET_KEY = "testkey", "testsecret123"


def connect(port: int) -> http.client.HTTPConnection:
    return http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT)


def request(
    connection: http.client.HTTPConnection, method: str, name: str, query: str = "", body: bytes = b"", span: str = ""
) -> bytes:
    """Sends a request with Signature Version 4. `query` must be in canonical form; `span` is a range of bytes."""
    now, digest = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime()), hashlib.sha256(body).hexdigest()
    path, scope = f"/{BUCKET}/{name}".rstrip("/"), f"{now[:8]}/us-east-1/s3/aws4_request"
    headers = {"host": f"127.0.0.1:{connection.port}", "x-amz-content-sha256": digest, "x-amz-date": now}
    signed = ";".join(headers)
    canonical = "\n".join([method, path, query, *map(":".join, headers.items()), "", signed, digest])
    text = "\n".join(["AWS4-HMAC-SHA256", now, scope, hashlib.sha256(canonical.encode()).hexdigest()])
    key = f"AWS4{SECRET_KEY}".encode()
    for part in [*scope.split("/"), text]:
        key = hmac.digest(key, part.encode(), "sha256")
    credential = f"Credential={ACCESS_KEY}/{scope}"
    headers["authorization"] = f"AWS4-HMAC-SHA256 {credential}, SignedHeaders={signed}, Signature={key.hex()}"

    connection.request(method, f"{path}?{query}", body, headers | ({"range": f"bytes={span}"} if span else {}))
    response = connection.getresponse()
    content = response.read()
    assert response.status < 300, f"{method} {path}: {response.status} {content[:300]!r}"
    return content


class Seaweed:
    """A server with one empty bucket. Leaving its `with` block kills it and deletes its data.

    SEAWEEDFS_DIR names an installation with `bin/weed`, to use instead of the one from conda-forge.
    """

    def __init__(self, directory: Path) -> None:
        weed = Path(os.environ.get("SEAWEEDFS_DIR") or install_conda("seaweedfs=4.18")).resolve() / "bin/weed"
        assert weed.exists(), f"{weed} does not exist"
        self.directory = directory
        (directory / "s3").mkdir(parents=True)
        keys = {"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}
        identity = {"name": "test", "actions": ["Admin", "Read", "Write", "List"], "credentials": [keys]}
        (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
        (directory / "credentials").write_text(
            f"aws_access_key_id = {ACCESS_KEY}\naws_secret_access_key = {SECRET_KEY}\n"
        )
        (directory / "archive.key").write_text(os.urandom(32).hex() + "\n")

        servers = ("master", "volume", "filer", "s3")
        ports = {f"{server}.{kind}": free_ports() for server in servers for kind in ("port", "port.grpc")}
        self.port = ports["s3.port"]
        # No option moves these, and a killed server leaves them behind.
        self.sockets = [Path(f"/tmp/seaweedfs-{it}-grpc-{ports[f'{it}.port.grpc']}.sock") for it in servers]
        # Its default address is not loopback, and newer releases send telemetry by default.
        self.command: Command = [
            *(weed, "server", "-dir=s3", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"),
            *("-master.volumeSizeLimitMB=64", "-volume.max=100", "-volume.preStopSeconds=0"),
            *("-s3", "-s3.config=s3.json", "-s3.port.iceberg=0"),
            *("-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"),
            *(f"-{name}={port}" for name, port in ports.items()),
        ]

    def __enter__(self) -> Seaweed:
        self.start()
        try:
            retry = (AssertionError,)
            wait_until("the bucket", lambda: self.request("PUT", "") is not None, retry=retry)
            # The first object starts the creation of volumes. For 15 s there is only one, and uploads can hang.
            wait_until("an object", lambda: self.request("PUT", "ready", body=bytes(100_000)) is not None, retry=retry)
            wait_until("the volumes", lambda: len(list(self.directory.glob(f"s3/{BUCKET}_*.dat"))) > 1)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        shutil.rmtree(self.directory / "s3")

    def start(self) -> None:
        with (self.directory / "s3.log").open("a") as log:
            self.process = Process(self.command, cwd=self.directory, stdout=log, stderr=log, start_new_session=True)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()
        for path in self.sockets:
            path.unlink(missing_ok=True)

    def section(self, port: int | None = None) -> dict[str, str]:
        """Returns the `[archive]` section, with encryption, for the server itself or a proxy on `port`."""
        return {
            "url": f"s3://{BUCKET}/{PREFIX}",
            "endpoint": f"http://127.0.0.1:{port or self.port}",
            "credentials": "file",
            "credentials_file": str(self.directory / "credentials"),
            "key_file": str(self.directory / "archive.key"),
        }

    def request(self, method: str, name: str, query: str = "", body: bytes = b"") -> bytes:
        with closing(connect(self.port)) as connection:
            return request(connection, method, name, query, body)

    def objects(self, part: str = "") -> dict[str, int]:
        """Returns the sizes of the objects whose names contain `part`, in the order of their names."""
        found: dict[str, int] = {}
        while True:
            query = f"marker={quote(max(found, default=''), safe='')}&prefix={PREFIX}%2F"
            page = self.request("GET", "", query).decode()
            found |= {name: int(size) for name, size in re.findall(r"<Key>(.*?)</Key>.*?<Size>(\d+)<", page, re.S)}
            if "<IsTruncated>true" not in page:
                return {name: size for name, size in sorted(found.items()) if part in name}


@contextmanager
def delaying_proxy(port: int, seconds: float) -> Iterator[int]:
    """Yields a port that forwards to `port`, and delays the first bytes of each HTTP/1.1 request."""

    def forward(source: socket.socket, sink: socket.socket, is_client: bool, has_responded: threading.Event) -> None:
        buffer = memoryview(bytearray(1 << 20))
        sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with source, suppress(OSError):
            while length := source.recv_into(buffer):
                if not is_client:
                    has_responded.set()
                elif has_responded.is_set():
                    has_responded.clear()
                    time.sleep(seconds)
                sink.sendall(buffer[:length])
            sink.shutdown(socket.SHUT_RDWR)

    def accept(listener: socket.socket) -> None:
        with suppress(OSError):
            while True:
                client, server = listener.accept()[0], socket.create_connection(("127.0.0.1", port))
                has_responded = threading.Event()
                has_responded.set()
                for direction in ((client, server, True), (server, client, False)):
                    threading.Thread(target=forward, args=(*direction, has_responded), daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=accept, args=(listener,), daemon=True).start()
        try:
            yield listener.getsockname()[1]
        finally:
            listener.shutdown(socket.SHUT_RDWR)
