"""The options of S3, in the requests that a server gets."""

import base64
import hashlib
import threading
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from harness import attempt
from harness.seaweed import ACCESS_KEY, SECRET_KEY, Seaweed
from interop.archive.nodes import FAST_ARCHIVE, Nodes, records_in, tiered


@pytest.mark.short
def test_upload_has_a_checksum_the_kms_key_the_region_and_a_virtual_hosted_address() -> None:
    uploads = []

    class Recorder(BaseHTTPRequestHandler):
        def do_PUT(self) -> None:
            uploads.append((self.path, self.headers, self.rfile.read(int(self.headers["content-length"]))))
            self.send_error(403)

    with ThreadingHTTPServer(("127.0.0.1", 0), Recorder) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        # With this name, the loopback address is the bucket's own host.
        bucket = {
            "url": "s3://127/tests",
            "endpoint": f"http://127.0.0.1:{server.server_port}",
            "credentials": "environment",
        }
        env = {"AWS_ACCESS_KEY_ID": ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": SECRET_KEY, "AWS_REGION": "eu-north-1"}
        with closing(Nodes({**bucket, "virtual_hosted": True, "checksums": True, "kms_key": "alias/logs"})) as nodes:
            command = [nodes.binary, "doctor", "--config", nodes.config_file(1)]
            doctor = attempt(command, cwd=nodes.directory, env=nodes.env | env)
        server.shutdown()

    assert uploads, doctor
    path, headers, body = uploads[0]
    assert path.startswith("/tests/")
    assert base64.b64decode(headers["x-amz-checksum-sha256"]) == hashlib.sha256(body).digest()
    assert headers["x-amz-server-side-encryption"] == "aws:kms"
    assert headers["x-amz-server-side-encryption-aws-kms-key-id"] == "alias/logs"
    assert "/eu-north-1/s3/" in headers["authorization"]


def test_server_accepts_checksums(s3: Seaweed) -> None:
    numbers = range(records_in(4))
    with Nodes({**s3.section(), **FAST_ARCHIVE, "checksums": True}) as nodes:
        nodes.run("topic", "create", "orders", *tiered(0))
        nodes.produce("orders", numbers)
        nodes.wait_for_eviction("orders", len(numbers) // 2)
        nodes.assert_holds("orders", numbers)
