"""Backups in a real S3 server on loopback, behind a relay that throttles and breaks uploads."""

import http.client
import json
import os
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
import trio

from clientctl.client import Client
from clientctl.tools.backup import config
from clientctl.tools.backup.errors import Damaged, StorageError
from clientctl.tools.backup.storage import open_storage
from raftd.testing import Cluster
from tests.support.backup.uploading import Backup, problems, write
from tests.support.processes.commands import until_text
from tests.support.processes.real_etcd import free_ports
from tests.support.waiting import BOUND_S

pytestmark = pytest.mark.needs("minio", "boto3")

USER, PASSWORD = "tester", "of the tester"


class Relay(BaseHTTPRequestHandler):
    """Passes requests to the server at `server.port`. Each PUT suffers the next of `server.faults`."""

    def relay(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        self.server.requests.append(f"{self.command} {self.path}")
        self.server.headers.update(name.lower() for name in self.headers)
        fault = self.server.faults.pop() if self.command == "PUT" and body and self.server.faults else ""
        if fault == "cut":
            self.close_connection = True
            return
        if fault in ("throttle", "swallow"):
            status, headers = (503 if fault == "throttle" else 200), []
            content = b"<Error><Code>SlowDown</Code></Error>" if fault == "throttle" else b""
        else:
            server = http.client.HTTPConnection("127.0.0.1", self.server.port)
            server.request(self.command, self.path, body[::-1] if fault == "garble" else body, self.headers)
            with server.getresponse() as response:
                status, headers, content = response.status, response.getheaders(), response.read()
            server.close()
        self.send_response(status)
        for name, value in headers:
            if name.lower().startswith(("etag", "x-amz-")):
                self.send_header(name, value)
        self.send_header("content-length", str(len(content)))
        self.send_header("connection", "close")
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = relay
    protocol_version = "HTTP/1.1"

    def log_message(self, *arguments):
        pass


@pytest.fixture(scope="module")
def relay(tmp_path_factory):
    directory = tmp_path_factory.mktemp("s3")
    (directory / "data" / "bucket").mkdir(parents=True)
    (port,) = free_ports(1)
    argv = [os.environ["S3_SERVER"], "server", "--address", f"127.0.0.1:{port}", str(directory / "data")]
    variables = {
        "MINIO_ROOT_USER": USER,
        "MINIO_ROOT_PASSWORD": PASSWORD,
        "HOME": str(directory),
        "MINIO_BROWSER": "off",
        "MINIO_UPDATE": "off",
    }
    with (
        pytest.MonkeyPatch.context() as patch,
        (directory / "log").open("wb") as log,
        subprocess.Popen(argv, env=os.environ | variables, stdout=log, stderr=log) as server,
        ThreadingHTTPServer(("127.0.0.1", 0), Relay) as relay,
    ):
        for name in [it for it in os.environ if it.startswith("AWS_") or it.lower().endswith("_proxy")]:
            patch.delenv(name)
        patch.setenv("AWS_ACCESS_KEY_ID", USER)
        patch.setenv("AWS_SECRET_ACCESS_KEY", PASSWORD)
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        patch.setenv("AWS_CONFIG_FILE", os.devnull)
        patch.setenv("AWS_SHARED_CREDENTIALS_FILE", os.devnull)
        relay.port, relay.faults, relay.requests, relay.headers = port, [], [], set()
        relay.url = f"http://127.0.0.1:{relay.server_port}"
        threading.Thread(target=relay.serve_forever).start()
        try:
            trio.run(until_text, directory / "log", "API:")
            yield relay
        finally:
            relay.shutdown()
            server.kill()


async def test_a_backup_survives_throttling_and_broken_uploads(relay, tmp_path, monkeypatch):
    monkeypatch.setattr(config, "S3_PAGE_OBJECTS", 2)
    backup = Backup(tmp_path, open_storage("s3://bucket/some/prefix", relay.url))
    with Cluster() as cluster:
        async with Client(cluster.endpoints, timeout=BOUND_S) as client:
            for _ in range(10):  # incompressible, so that the snapshot is uploaded in parts
                await client.put("large", os.urandom(1 << 20))
            await write(client, 1)
            async with backup.running(client) as status:
                for fault in ("throttle", "cut", "garble", "swallow"):
                    relay.faults.append(fault)
                    await write(client, 1)
                    await backup.caught_up()
                    assert not relay.faults
            await backup.assert_restores(client)
    assert status.failures >= 2, "boto3 retries only the first two"
    assert problems(backup) == []
    for word in ("continuation-token", "partNumber=2", "start-after"):
        assert any(word in request for request in relay.requests)
    assert [it for it in relay.headers if "checksum" in it or "trailer" in it] == []
    assert list(open_storage("s3://bucket/some/pre", relay.url).list()) == []
    name = backup.timeline().snapshots[0].name
    assert backup.storage.exists(name)
    backup.storage.delete(name)
    assert not backup.storage.exists(name)
    with pytest.raises(Damaged, match="is missing"):
        list(backup.storage.read(name))


def test_a_wrong_bucket_or_password_is_reported(relay, monkeypatch):
    with pytest.raises(StorageError, match=r"s3://other: .*NoSuchBucket"):
        list(open_storage("s3://other", relay.url).list())
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    with pytest.raises(StorageError, match="SignatureDoesNotMatch"):
        list(open_storage("s3://bucket", relay.url).list())


def test_credentials_that_stay_expired_are_reported(relay, monkeypatch, tmp_path):
    expired = {
        "Version": 1,
        "AccessKeyId": USER,
        "SecretAccessKey": PASSWORD,
        "Expiration": "2020-01-01T00:00Z",
    }
    (tmp_path / "credentials.json").write_text(json.dumps(expired))
    (tmp_path / "config").write_text(f"[default]\ncredential_process = cat {tmp_path}/credentials.json\n")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    with pytest.raises(StorageError, match="still expired"):
        list(open_storage("s3://bucket", relay.url).list())
