"""Stores a backup's objects in an S3 bucket, with boto3's credential chain and retries."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import IO

import boto3
from boto3.exceptions import Boto3Error
from boto3.s3.transfer import TransferConfig
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError, NoCredentialsError
from urllib3.exceptions import HTTPError

from clientctl.backup import config
from clientctl.backup.errors import BackupError, Damaged, StorageError


class Bucket:
    def __init__(self, url: str, endpoint: str | None) -> None:
        self._url = url
        self._bucket, _, prefix = url.removeprefix("s3://").partition("/")
        self._prefix = f"{prefix.strip('/')}/".lstrip("/")
        if not self._bucket:
            raise BackupError(f"{url} names no bucket: write s3://BUCKET/PREFIX")
        settings = Config(
            retries={"mode": "standard", "total_max_attempts": config.S3_ATTEMPTS},
            connect_timeout=config.S3_CONNECT_TIMEOUT_S,
            read_timeout=config.S3_READ_TIMEOUT_S,
        )
        try:
            with self._translated_errors():
                self._client = boto3.Session().client("s3", endpoint_url=endpoint, config=settings)
        except ValueError as error:
            raise BackupError(f"{error}; give --s3-endpoint as https://HOST:PORT") from None

    def list(self) -> Iterator[tuple[str, int]]:
        with self._translated_errors():
            for page in self._client.get_paginator("list_objects_v2").paginate(
                Bucket=self._bucket,
                Prefix=self._prefix,
                PaginationConfig={"PageSize": config.S3_PAGE_OBJECTS},
            ):
                for found in page.get("Contents", ()):
                    yield found["Key"].removeprefix(self._prefix), found["Size"]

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
        with self._translated_errors():
            self._client.delete_object(Bucket=self._bucket, Key=self._prefix + name)

    @contextmanager
    def _translated_errors(self) -> Iterator[None]:
        try:
            yield
        except NoCredentialsError:
            hint = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE"
            raise StorageError(f"{self._url}: there are no credentials: {hint}") from None
        except (Boto3Error, BotoCoreError, ClientError, HTTPError) as error:
            raise StorageError(f"{self._url}: {' '.join(str(error).split())}") from None
