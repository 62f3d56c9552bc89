"""The S3 storage, with the real boto3 and a fake server on loopback. `test_s3.py` has a real server."""

import io
import json
import os
import ssl
import threading
from contextlib import nullcontext
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace
from urllib.parse import parse_qsl, unquote, urlsplit

import pytest

from clientctl.main import run
from clientctl.tools.backup import config
from clientctl.tools.backup.errors import BackupError, Damaged, StorageError
from clientctl.tools.backup.storage import open_storage, s3

NAMES = ["0001-a/1", "0001-a/2", "0001-a/3", "0001-ab/1", "uploaders/1"]
FOREIGN = {"ours": b"", "ours2/0001-a/1": b"theirs", "other/0001-a/1": b"theirs"}


class Bucket(BaseHTTPRequestHandler):
    """Serves `server.objects`. While `server.errors` has any, each request gets the next."""

    def serve(self):
        url, objects = urlsplit(self.path), self.server.objects
        key = unquote(url.path).removeprefix("/bucket").removeprefix("/")
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        self.server.headers.update(name.lower() for name in self.headers)
        status, content = 200, b""
        if self.server.errors or (key and key not in objects and self.command in ("GET", "HEAD")):
            status, code = self.server.errors.pop() if self.server.errors else (404, "NoSuchKey")
            content = f"<Error><Code>{code}</Code></Error>".encode()
        elif self.command == "PUT":
            objects[key] = body
        elif self.command == "DELETE":
            objects.pop(key, None)
        else:
            content = objects[key] if key else self.page(dict(parse_qsl(url.query)))
        self.send_response(status)
        self.send_header("content-length", str(len(content) + self.server.missing_bytes))
        self.send_header("connection", "close")
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else content)

    def page(self, query):
        objects, count = self.server.objects, int(query["max-keys"])
        after = query.get("continuation-token") or query.get("start-after", "")
        keys = [key for key in sorted(objects) if key.startswith(query.get("prefix", "")) and key > after]
        parts = [
            f"<Contents><Key>{it}</Key><Size>{len(objects[it])}</Size></Contents>" for it in keys[:count]
        ]
        if len(keys) > count:
            token = f"<NextContinuationToken>{keys[count - 1]}</NextContinuationToken>"
            parts += ["<IsTruncated>true</IsTruncated>", token]
        return f"<ListBucketResult>{''.join(parts)}</ListBucketResult>".encode()

    do_GET = do_HEAD = do_PUT = do_DELETE = serve
    protocol_version = "HTTP/1.1"

    def log_message(self, *arguments):
        pass


@pytest.fixture
def server(monkeypatch, tmp_path):
    for name in [it for it in os.environ if it.startswith("AWS_") or it.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    for name in ("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE", "BOTO_CONFIG"):
        monkeypatch.setenv(name, str(tmp_path / "absent"))
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "tester")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "of the tester")
    monkeypatch.setattr(config, "S3_PAGE_OBJECTS", 2)
    monkeypatch.setattr("botocore.endpoint.time", type("NoPause", (), {"sleep": lambda seconds: None}))
    with ThreadingHTTPServer(("127.0.0.1", 0), Bucket) as made:
        made.objects, made.errors, made.headers, made.missing_bytes = dict(FOREIGN), [], set(), 0
        made.url = f"http://127.0.0.1:{made.server_port}"
        threading.Thread(target=made.serve_forever, args=[0.01]).start()
        yield made
        made.shutdown()


@pytest.fixture
def bucket(server):
    return open_storage("s3://bucket/ours", server.url)


@pytest.mark.parametrize("url", ["s3://bucket/ours", "s3://bucket//ours/"])
def test_only_objects_below_the_prefix_are_listed_and_deleted(server, url):
    bucket = open_storage(url, server.url)
    for name in NAMES:
        bucket.write(name, io.BytesIO(name.encode()))
    assert list(bucket.list()) == [(name, len(name)) for name in NAMES]
    assert [name for name, _ in bucket.list("0001-a")] == NAMES[:3]
    assert (b"".join(bucket.read(NAMES[0])), bucket.exists(NAMES[0])) == (NAMES[0].encode(), True)
    for name in (*NAMES, "absent"):
        bucket.delete(name)
    assert (server.objects, bucket.exists(NAMES[0])) == (FOREIGN, False)
    assert not [it for it in server.headers if "checksum" in it or "trailer" in it]


def test_a_listing_includes_its_start(server):
    server.objects = dict.fromkeys(["a/10", "a/20", "a/30"], b"")
    assert list(open_storage("s3://bucket", server.url).list("a", "a/20")) == [("a/20", 0), ("a/30", 0)]


def test_only_an_absent_object_counts_as_missing(server, bucket):
    """After any other error, the uploader must not take its backup for lost."""
    with pytest.raises(Damaged, match="absent is missing"):
        list(bucket.read("absent"))
    for call in (
        bucket.exists,
        bucket.delete,
        lambda name: list(bucket.read(name)),
        lambda _: list(bucket.list()),
    ):
        server.errors.append((403, "AccessDenied"))
        with pytest.raises(StorageError, match=r"^s3://bucket/ours: .*(403|AccessDenied)"):
            call("absent")


def test_a_download_that_is_cut_off_is_no_damage(server, bucket):
    server.objects["ours/name"], server.missing_bytes = b"content", 1
    with pytest.raises(StorageError):
        list(bucket.read("name"))


def test_throttling_is_retried_for_a_bounded_number_of_attempts(server, bucket):
    server.errors = [(503, "SlowDown")] * (2 * config.S3_ATTEMPTS - 1)
    with pytest.raises(StorageError, match="SlowDown"):
        bucket.write("name", io.BytesIO(b"content"))
    bucket.write("name", io.BytesIO(b"content"))
    assert (server.objects["ours/name"], server.errors) == (b"content", [])


def test_checksums_are_sent_if_the_variable_for_object_lock_asks_for_them(server, monkeypatch):
    monkeypatch.setenv("AWS_REQUEST_CHECKSUM_CALCULATION", "when_supported")
    open_storage("s3://bucket", server.url).write("name", io.BytesIO(b"content"))
    assert any("checksum" in name for name in server.headers)


def test_wrong_settings_are_named(server, monkeypatch):
    with pytest.raises(BackupError, match="does not name a bucket"):
        open_storage("s3:///ours", server.url)
    with pytest.raises(BackupError, match="give --s3-endpoint as"):
        open_storage("s3://bucket", server.url.removeprefix("http://"))
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    with pytest.raises(StorageError, match="no credentials were found"):
        list(open_storage("s3://bucket", server.url).list())


@pytest.mark.parametrize("outage_s", [1, 50, 70])
@pytest.mark.parametrize("fault", ["errors", "cut", "listing", "denied"])
def test_a_reader_retries_after_a_transient_fault(server, monkeypatch, fault, outage_s):
    now_s = [0.0]

    def sleep(seconds):
        now_s[0] += seconds
        if now_s[0] >= outage_s:
            server.errors, server.missing_bytes = [], 0

    monkeypatch.setattr(s3, "time", SimpleNamespace(monotonic=lambda: now_s[0], sleep=sleep))
    monkeypatch.setattr(config, "CHUNK_BYTES", 2)
    bucket = open_storage("s3://bucket/ours", server.url, retry_s=config.S3_RETRY_S)
    server.objects["ours/name"] = b"content"
    if fault == "cut":
        server.missing_bytes = 1
    else:
        server.errors = [(403, "AccessDenied") if fault == "denied" else (500, "InternalError")] * 1000
    items = bucket.list() if fault == "listing" else bucket.read("name")
    if fault == "denied" or outage_s > config.S3_RETRY_S:
        with pytest.raises(StorageError):
            list(items)
        assert (now_s[0] == 0) == (fault == "denied")
    elif fault == "listing":
        assert list(items) == [("name", 7)]
    else:
        assert b"".join(items) == b"content"


@pytest.mark.parametrize("place", ["SSL_CERT_FILE", "SSL_CERT_DIR", "AWS_CA_BUNDLE", "nowhere"])
@pytest.mark.parametrize("other_file", ["absent", "store/peer-ca.crt"])
def test_the_machines_cas_apply(server, tmp_path, monkeypatch, place, other_file):
    certs = tmp_path / "certs"
    assert run(["certs", "init", f"--dir={certs}", "--node=store=127.0.0.1"]) == 0
    (context := ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)).load_cert_chain(
        certs / "store/server.crt", certs / "store/server.key"
    )
    server.socket = context.wrap_socket(server.socket, server_side=True)
    bundle = (certs / "authorities/server-ca.crt").copy(tmp_path / "ca-certificates.crt")
    monkeypatch.delenv("REQUESTS_CA_BUNDLE", raising=False)
    # boto3's own variable takes precedence over another list of the machine's.
    monkeypatch.setenv("SSL_CERT_FILE", str(certs / other_file))
    if place != "nowhere":
        monkeypatch.setenv(place, str(tmp_path if place == "SSL_CERT_DIR" else bundle))
    bucket = open_storage("s3://bucket", server.url.replace("http", "https"))
    with (
        pytest.raises(StorageError, match="CERTIFICATE_VERIFY_FAILED")
        if place == "nowhere"
        else nullcontext()
    ):
        assert bucket.exists("ours")


@pytest.mark.parametrize(
    ("zone", "variables", "region"),
    [
        ("us-gov-west-1a", {}, "us-gov-west-1"),
        ("us-west-2-lax-1a", {}, "us-west-2"),
        ("cn-north-1a", {"AWS_DEFAULT_REGION": "eu-central-1"}, "eu-central-1"),
    ],
)
def test_an_instance_with_a_role_uses_its_own_region(server, monkeypatch, zone, variables, region):
    """The fake server stands in for the metadata service too."""
    keys = dict.fromkeys(("AccessKeyId", "SecretAccessKey", "Token"), "x") | {
        "Expiration": "2100-01-01T00:00:00Z"
    }
    answers = {"placement/availability-zone/": zone, "iam/security-credentials/": "role"}
    answers["iam/security-credentials/role"] = json.dumps(keys)
    server.objects = {f"latest/meta-data/{path}": text.encode() for path, text in answers.items()}
    for name, value in {"AWS_EC2_METADATA_SERVICE_ENDPOINT": server.url, **variables}.items():
        monkeypatch.setenv(name, value)
    for name in ("AWS_EC2_METADATA_DISABLED", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.delenv(name)
    assert s3._open_session(None).region_name == region
