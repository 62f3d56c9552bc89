"""Fixtures for all tests of authentication."""

import pytest


@pytest.fixture(autouse=True)
def all_hashes_are_cheap(cheap_hashes):
    """Apply `cheap_hashes` to the whole folder."""
