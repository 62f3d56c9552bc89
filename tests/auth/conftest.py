"""Fixtures for all tests of authentication."""

import pytest

from raftd.services.auth import passwords


@pytest.fixture(autouse=True)
def cheap_hashes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use bcrypt's lowest cost: a millisecond for a hash instead of sixty."""
    monkeypatch.setattr(passwords, "HASH_ROUNDS", 4)
