"""Starts the Kubernetes of `node.sh` for a test, and keeps its logs."""

import shutil

import pytest

from tests.e2e.kubernetes.pods.node import DIRECTORY, script


def _running(tmp_path, *flags):
    try:
        script("up", *flags)
        yield
    finally:
        shutil.copytree(DIRECTORY / "state/log", tmp_path / "log", ignore=lambda *_: ["containers"])
        script("down")


@pytest.fixture
def kubernetes(tmp_path):
    yield from _running(tmp_path)


@pytest.fixture
def bare_node(tmp_path):
    yield from _running(tmp_path, "--bare")
