"""Stores a backup's objects in an S3 bucket, with boto3's credential chain and retries."""

import os
import re
import ssl
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import cache
from http import HTTPStatus
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Any, Final
from urllib.parse import urlsplit

import boto3
import botocore.session
from boto3.exceptions import Boto3Error
from boto3.s3.transfer import TransferConfig
from botocore.config import Config
from botocore.exceptions import (
    BotoCoreError,
    ClientError,
    HTTPClientError,
    IncompleteReadError,
    NoCredentialsError,
)
from botocore.exceptions import ConnectionError as NotConnected
from botocore.utils import IMDSRegionProvider
from urllib3.exceptions import HTTPError

from clientctl.tools.backup import config
from clientctl.tools.backup.errors import BackupError, Damaged, StorageError

_AMAZON: Final = re.compile(r"\.amazonaws\.com(\.cn)?$")
_REGION: Final = re.compile(r"[a-z-]+\d+")
"""Matches the region at the start of a zone's name. A Local Zone's name has more parts after the region."""
_OPEN_FILES: Final = "/proc/self/fd"
_DEBIAN_BUNDLE: Final = "ca-certificates.crt"
_NETWORK_ERRORS: Final = (NotConnected, HTTPClientError, IncompleteReadError, HTTPError)
_CHECKSUM_OPTIONS: Final = ("request_checksum_calculation", "response_checksum_validation")


class Bucket:
    parallel_reads = config.S3_PARALLEL_READS
    keeps_deleted = False

    def __init__(self, url: str, endpoint: str | None, retry_s: float = 0.0) -> None:
        self._retry_s = retry_s
        self._has_answered = False
        self._url = url
        self._bucket, _, prefix = url.removeprefix("s3://").partition("/")
        self._prefix = f"{prefix.strip('/')}/".lstrip("/")
        if not self._bucket:
            raise BackupError(f"{url} does not name a bucket: use s3://BUCKET/PREFIX")
        try:
            with self._translated_errors():
                session = _open_session(endpoint)
                self._lister = _connect(session, endpoint, read_timeout=config.S3_LIST_TIMEOUT_S)
                # Several other servers refuse boto3's trailing checksums. Each upload is read back anyway.
                is_amazon = _AMAZON.search(urlsplit(self._lister.meta.endpoint_url).hostname or "")
                # A bucket with Object Lock needs the checksums anyway, so boto3's environment variables can
                # turn them back on.
                unset = [name for name in _CHECKSUM_OPTIONS if not os.environ.get(f"AWS_{name.upper()}")]
                checksums = {} if is_amazon else dict.fromkeys(unset, "when_required")
                self._client = _connect(session, endpoint, read_timeout=config.S3_READ_TIMEOUT_S, **checksums)
        except ValueError as error:
            raise BackupError(f"{error}; give --s3-endpoint as https://HOST:PORT") from None

    def list(self, folder: str = "", start: str = "") -> Iterator[tuple[str, int]]:
        # StartAfter would exclude `start` itself, so pass it without its last character, which sorts earlier.
        after = self._prefix + start[:-1] if start else ""

        def list_remaining() -> Iterator[tuple[str, int]]:
            nonlocal after
            for page in self._lister.get_paginator("list_objects_v2").paginate(
                Bucket=self._bucket,
                Prefix=f"{self._prefix}{folder}/" if folder else self._prefix,
                PaginationConfig={"PageSize": config.S3_PAGE_OBJECTS},
                **({"StartAfter": after} if after else {}),
            ):
                self._has_answered = True
                for listed_object in page.get("Contents", ()):
                    after = listed_object["Key"]
                    yield after.removeprefix(self._prefix), listed_object["Size"]

        return self._resume_after_errors(list_remaining)

    def exists(self, name: str) -> bool:
        with self._translated_errors(), _unless_absent():
            self._client.head_object(Bucket=self._bucket, Key=self._prefix + name)
            return True
        return False  # type: ignore[unreachable]  # `_unless_absent` swallows the error

    def read(self, name: str) -> Iterator[bytes]:
        read_bytes = 0

        def read_remaining() -> Iterator[bytes]:
            nonlocal read_bytes
            range_argument = {"Range": f"bytes={read_bytes}-"} if read_bytes else {}
            try:
                reply = self._client.get_object(
                    Bucket=self._bucket, Key=self._prefix + name, **range_argument
                )
            except self._client.exceptions.NoSuchKey:
                raise Damaged(name, "is missing") from None
            self._has_answered = True
            offset = read_bytes if "ContentRange" in reply else 0  # a server may ignore the range
            with closing(reply["Body"]) as body:
                for chunk in body.iter_chunks(config.CHUNK_BYTES):
                    new_bytes = chunk[read_bytes - offset :]
                    offset = offset + len(chunk)
                    if new_bytes:
                        read_bytes = offset
                        yield new_bytes

        return self._resume_after_errors(read_remaining)

    def write(self, name: str, content: IO[bytes]) -> None:
        with self._translated_errors():
            one_part_at_a_time = TransferConfig(use_threads=False)
            self._client.upload_fileobj(content, self._bucket, self._prefix + name, Config=one_part_at_a_time)

    def delete(self, name: str) -> None:
        with self._translated_errors(), _unless_absent():  # unlike Amazon, Google reports an absent object
            reply = self._client.delete_object(Bucket=self._bucket, Key=self._prefix + name)
            self.keeps_deleted = bool(reply.get("DeleteMarker"))

    def _resume_after_errors[Item](self, remaining_items: Callable[[], Iterator[Item]]) -> Iterator[Item]:
        """Yield from `remaining_items`, and call it again after a transient error. boto3's own retries end
        within a second, and do not cover a failure while the response body is read."""
        failed_at: float | None = None
        with self._translated_errors():
            while True:
                try:
                    for item in remaining_items():
                        failed_at = None
                        yield item
                    return
                except (ClientError, *_NETWORK_ERRORS) as error:
                    if failed_at is None:
                        failed_at = time.monotonic()
                    waited_s = time.monotonic() - failed_at
                    if waited_s >= self._retry_s or not self._is_transient(error):
                        raise
                time.sleep(min(max(waited_s, config.PAUSE_MIN_S), config.PAUSE_MAX_S))

    def _is_transient(self, error: Exception) -> bool:
        if not isinstance(error, ClientError):
            return self._has_answered  # an endpoint that has never answered is probably wrong
        status = int(error.response["ResponseMetadata"]["HTTPStatusCode"])
        is_busy = status in (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS)
        return is_busy or status >= HTTPStatus.INTERNAL_SERVER_ERROR

    @contextmanager
    def _translated_errors(self) -> Iterator[None]:
        try:
            yield
        except NoCredentialsError:
            hint = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE"
            raise StorageError(f"{self._url}: no credentials were found: {hint}") from None
        # botocore raises a plain RuntimeError if credentials are still expired after a refresh.
        except (Boto3Error, BotoCoreError, ClientError, HTTPError, RuntimeError) as error:
            raise StorageError(f"{self._url}: {' '.join(str(error).split())}") from None


@contextmanager
def _unless_absent() -> Iterator[None]:
    try:
        yield
    except ClientError as error:
        if error.response["ResponseMetadata"]["HTTPStatusCode"] != HTTPStatus.NOT_FOUND:
            raise


def _open_session(endpoint: str | None) -> Any:
    """Return a session that defaults to this machine's certificate authorities and, on EC2, its region."""
    settings = botocore.session.get_session()
    if not (settings.get_config_variable("ca_bundle") or os.environ.get("REQUESTS_CA_BUNDLE")):
        settings.set_config_variable("ca_bundle", _system_ca_file())
    region = None
    if not (endpoint or settings.get_config_variable("region")):
        # Ask EC2's metadata service for the region only if it has provided the credentials, because other
        # machines may have no such service.
        credentials = settings.get_credentials()
        if credentials is not None and credentials.method == "iam-role":
            match = _REGION.match(IMDSRegionProvider(settings).provide() or "")
            region = match[0] if match else None
    return boto3.Session(botocore_session=settings, region_name=region)


def _system_ca_file() -> str | None:
    """Return a file of the CAs that this machine trusts; None to use botocore's own list. OpenSSL
    reads a file and a directory. botocore cannot read a directory, but Debian also keeps a bundle there."""
    paths = ssl.get_default_verify_paths()
    candidates = (paths.cafile, paths.capath and os.path.join(paths.capath, _DEBIAN_BUNDLE))
    files = {os.path.realpath(path): path for path in candidates if path and os.path.isfile(path)}
    if len(files) > 1 and os.path.isdir(_OPEN_FILES):
        return f"{_OPEN_FILES}/{_concatenated_file(*files).fileno()}"
    return next(iter(files.values()), None)


@cache
def _concatenated_file(*paths: str) -> IO[bytes]:
    """Return a temporary file with the contents of all these files. It has no name, so that no cleanup of the
    temporary directory can delete it while an uploader runs for months."""
    file = TemporaryFile()  # noqa: SIM115 (it stays open for as long as the process runs)
    file.write(b"\n".join(Path(path).read_bytes() for path in paths))
    file.flush()
    return file


def _connect(session: Any, endpoint: str | None, **options: object) -> Any:
    retries = {"mode": "standard", "total_max_attempts": config.S3_ATTEMPTS}
    settings = Config(
        retries=retries,
        connect_timeout=config.S3_CONNECT_TIMEOUT_S,
        max_pool_connections=config.S3_PARALLEL_READS,
        **options,
    )
    return session.client("s3", endpoint_url=endpoint, config=settings)
