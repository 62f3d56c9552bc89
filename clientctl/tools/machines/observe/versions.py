"""Compares releases."""

import re
from typing import Final

from clientctl.tools.machines.system_python.releases import Release

OLDEST_VERSION: Final = "0.5.0"
"""The previous minor version. The code that `deliver` runs on machines is tested with no earlier one."""
_UNSUPPORTED_OPENSSL: Final = "3.6."
"""This series has had no fixes since November 2026, so it counts as older than 3.5, which still gets them.
ARM64 releases are pinned to 3.6, and moving them to 3.5 must not count as a downgrade."""


def version_of(release: Release) -> str:
    return release["name"].rpartition("-")[0]


def is_unsupported(version: str) -> bool:
    """True if `deliver` cannot work with this version of raftd. An unknown version is tried."""
    return bool(version) and _numbers(version) < _numbers(OLDEST_VERSION)


def regressions(old: Release, new: Release) -> list[str]:
    """Describe each part of which `new` has an older version than `old`. Two builds of one version of raftd
    may still differ in their Python or OpenSSL."""
    parts = (
        ("raftd", version_of(old), version_of(new), _numbers),
        ("Python", old["python"], new["python"], _numbers),
        ("OpenSSL", old["openssl"], new["openssl"], _openssl_rank),
    )
    return [
        f"{part} from {before} to {after}"
        for part, before, after, rank in parts
        if before and after and rank(after) < rank(before)
    ]


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]


def _openssl_rank(version: str) -> list[int]:
    return [not version.startswith(_UNSUPPORTED_OPENSSL), *_numbers(version)]
