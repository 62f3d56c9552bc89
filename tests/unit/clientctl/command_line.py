"""Runs `clientctl` in this process, against servers in memory."""

import io
import sys

import pytest

from clientctl.main import run
from tests.unit.clientctl.servers import Node


class CommandLine:
    """Runs commands against one node in memory, or else against a real server."""

    def __init__(
        self, node: Node | None, monkeypatch: pytest.MonkeyPatch, capture: pytest.CaptureFixture[bytes]
    ) -> None:
        self.node = node
        self._monkeypatch = monkeypatch
        self._capture = capture
        self.stderr = ""

    def __call__(self, *arguments: str, stdin: bytes = b"") -> tuple[int, bytes]:
        self._monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(stdin)))
        status = run(arguments)
        captured = self._capture.readouterr()
        self.stderr = captured.err.decode()
        return status, captured.out
