"""How siblings find and ask each other: by gRPC on Unix sockets in one directory. *Siblings* are proxyd
processes on one machine that share a --siblings-dir.

A socket is named after its proxyd's listen address. Only the directory's permissions protect it.
"""

import os
import stat
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import trio
from google.protobuf.descriptor import MethodDescriptor

from raftd.serving.transport.descriptors import Priority
from raftd.serving.transport.grpc_server import serve
from raftd.serving.transport.service import Service
from raftd.shared.errors import Status
from raftd.shared.limits import ATTEMPT_S
from raftd.shared.pb import table_pb2, usage_pb2
from raftd.shared.reasons import Reason
from raftd.shared.settings.configuration_files import ConfigurationError
from raftd.shared.transport.client.channel import connect

SIBLINGS_MAX: Final = 64
_SUFFIX: Final = ".sock"
REPORT: Final = table_pb2.DESCRIPTOR.services_by_name["LeaderTable"].methods_by_name["Report"]
TOP: Final = usage_pb2.DESCRIPTOR.services_by_name["Usage"].methods_by_name["Top"]


class Siblings:
    """The other proxies that share `directory`; there are none without a directory. `own_address` is set once
    this proxyd listens."""

    def __init__(self, directory: Path | None = None) -> None:
        self.directory = directory
        self.own_address = ""

    async def serve(
        self,
        services: Sequence[Service],
        *,
        task_status: trio.TaskStatus[list[int]] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Answer the siblings until cancelled. Raises ConfigurationError or OSError."""
        assert self.directory is not None
        await trio.to_thread.run_sync(_make_private, self.directory)
        await serve(
            [self._url_of(self.own_address)], services, priority=Priority.OPERATIONS, task_status=task_status
        )

    async def present(self) -> dict[str, int]:
        """Return the siblings' addresses, each with a number that changes when that sibling restarts."""
        if self.directory is None:
            return {}
        found = await trio.to_thread.run_sync(_sockets_in, self.directory)
        found.pop(self.own_address, None)
        return found

    async def reports(self) -> dict[str, table_pb2.ServerReport | None]:
        """Return the report of each sibling that runs, by address; None if it does not answer."""
        replies = await self._ask_all(REPORT, table_pb2.ReportRequest())
        return {address: reply and reply.servers[0] for address, reply in sorted(replies.items())}

    async def usage(self, request: usage_pb2.TopRequest) -> list[usage_pb2.TopResponse]:
        """Return the busiest clients of each sibling that answers."""
        return [reply for reply in (await self._ask_all(TOP, request)).values() if reply is not None]

    async def _ask_all(self, method: MethodDescriptor, request: object) -> dict[str, Any]:
        replies: dict[str, Any] = dict.fromkeys(await self.present())

        async def ask(address: str) -> None:
            try:
                async with connect(self._url_of(address), isolated=True) as channel:
                    replies[address] = await channel.unary(method, request, timeout=ATTEMPT_S)
            except Status as failed:
                if failed.reason is Reason.CONNECTION_REFUSED:  # a killed process leaves its socket behind
                    del replies[address]

        async with trio.open_nursery() as nursery:
            for address in replies:
                nursery.start_soon(ask, address)
        return replies

    def _url_of(self, address: str) -> str:
        return f"unix://{self.directory}/{address}{_SUFFIX}"


def _make_private(directory: Path) -> None:
    remedy = "use a directory that only this user can access"
    try:
        directory.mkdir(mode=0o700, exist_ok=True)
        status = directory.stat()
    except OSError as error:
        raise ConfigurationError(f"--siblings-dir {directory}: {error.strerror}; {remedy}") from None
    if status.st_uid != os.geteuid() or status.st_mode & (stat.S_IRWXG | stat.S_IRWXO):
        raise ConfigurationError(f"--siblings-dir {directory} is open to other users; {remedy}")


def _sockets_in(directory: Path) -> dict[str, int]:
    found = {}
    for path in sorted(directory.glob(f"*{_SUFFIX}"))[:SIBLINGS_MAX]:
        with suppress(FileNotFoundError):  # the sibling has just stopped
            found[path.stem] = path.stat().st_mtime_ns
    return found
