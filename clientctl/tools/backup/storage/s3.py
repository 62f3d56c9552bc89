"""Stores a backup's objects in an S3 bucket, with boto3's credential chain and retries."""

import os
import re
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http import HTTPStatus
from typing import IO, Any, Final
from urllib.parse import urlsplit

import boto3
from boto3.exceptions import Boto3Error
from boto3.s3.transfer import TransferConfig
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError, NoCredentialsError
from urllib3.exceptions import HTTPError

from clientctl.tools.backup import config
from clientctl.tools.backup.errors import BackupError, Damaged, StorageError

_AMAZON: Final = re.compile(r"\.amazonaws\.com(\.cn)?$")
_CHECKSUM_OPTIONS: Final = ("request_checksum_calculation", "response_checksum_validation")


class Bucket:
    parallel_reads = config.S3_PARALLEL_READS
    keeps_deleted = False

    def __init__(self, url: str, endpoint: str | None) -> None:
        self._url = url
        self._bucket, _, prefix = url.removeprefix("s3://").partition("/")
        self._prefix = f"{prefix.strip('/')}/".lstrip("/")
        if not self._bucket:
            raise BackupError(f"{url} names no bucket: write s3://BUCKET/PREFIX")
        try:
            with self._translated_errors():
                session = boto3.Session()
                self._lister = _connect(session, endpoint, read_timeout=config.S3_LIST_TIMEOUT_S)
                # Several other servers refuse boto3's trailing checksums. Each upload is read back anyway.
                is_amazon = _AMAZON.search(urlsplit(self._lister.meta.endpoint_url).hostname or "")
                # A bucket with Object Lock needs them all the same, so boto3's variables still count.
                unset = [name for name in _CHECKSUM_OPTIONS if not os.environ.get(f"AWS_{name.upper()}")]
                checksums = {} if is_amazon else dict.fromkeys(unset, "when_required")
                self._client = _connect(session, endpoint, read_timeout=config.S3_READ_TIMEOUT_S, **checksums)
        except ValueError as error:
            raise BackupError(f"{error}; give --s3-endpoint as https://HOST:PORT") from None

    def list(self, folder: str = "", start: str = "") -> Iterator[tuple[str, int]]:
        # StartAfter excludes the key itself, but a prefix of it sorts earlier.
        skip = {"StartAfter": self._prefix + start[:-1]} if start else {}
        with self._translated_errors():
            for page in self._lister.get_paginator("list_objects_v2").paginate(
                Bucket=self._bucket,
                Prefix=f"{self._prefix}{folder}/" if folder else self._prefix,
                PaginationConfig={"PageSize": config.S3_PAGE_OBJECTS},
                **skip,
            ):
                for found in page.get("Contents", ()):
                    yield found["Key"].removeprefix(self._prefix), found["Size"]

    def exists(self, name: str) -> bool:
        with self._translated_errors(), _unless_absent():
            self._client.head_object(Bucket=self._bucket, Key=self._prefix + name)
            return True
        return False  # type: ignore[unreachable]  # `_unless_absent` swallows the error

    def read(self, name: str) -> Iterator[bytes]:
        with self._translated_errors():
            try:
                body = self._client.get_object(Bucket=self._bucket, Key=self._prefix + name)["Body"]
            except self._client.exceptions.NoSuchKey:
                raise Damaged(name, "is missing") from None
            with closing(body):
                yield from body.iter_chunks(config.CHUNK_BYTES)

    def write(self, name: str, content: IO[bytes]) -> None:
        with self._translated_errors():
            one_part_at_a_time = TransferConfig(use_threads=False)
            self._client.upload_fileobj(content, self._bucket, self._prefix + name, Config=one_part_at_a_time)

    def delete(self, name: str) -> None:
        with self._translated_errors(), _unless_absent():  # unlike Amazon, Google reports an absent object
            reply = self._client.delete_object(Bucket=self._bucket, Key=self._prefix + name)
            self.keeps_deleted = bool(reply.get("DeleteMarker"))

    @contextmanager
    def _translated_errors(self) -> Iterator[None]:
        try:
            yield
        except NoCredentialsError:
            hint = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE"
            raise StorageError(f"{self._url}: there are no credentials: {hint}") from None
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


def _connect(session: Any, endpoint: str | None, **options: object) -> Any:
    retries = {"mode": "standard", "total_max_attempts": config.S3_ATTEMPTS}
    settings = Config(
        retries=retries,
        connect_timeout=config.S3_CONNECT_TIMEOUT_S,
        max_pool_connections=config.S3_PARALLEL_READS,
        **options,
    )
    return session.client("s3", endpoint_url=endpoint, config=settings)
