"""Installing releases, and packages with a stand-in for dnf 4.14."""

import os

import pytest

from clientctl.tools.machines.system_python import installer, releases
from clientctl.tools.machines.system_python.host import Refused

DNF = """#!/bin/sh
cd "${{0%/*}}"
for package; do :; done
[ -e failed ] || {{ : >failed; {failure}; }}
: >"$package"
"""


@pytest.fixture(autouse=True)
def workspace(tmp_path, monkeypatch):
    monkeypatch.setattr(installer, "root", lambda: "")
    monkeypatch.setattr(installer, "WORKSPACE", str(tmp_path))
    monkeypatch.setattr(installer, "progress", print)


@pytest.fixture
def install_after(tmp_path, monkeypatch):
    """Returns a function that installs a package, while the first run of dnf fails by these commands."""
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(installer, "BUSY_PAUSE_S", 0)

    def install_after(failure):
        (tmp_path / "dnf").write_text(DNF.format(failure=failure))
        (tmp_path / "dnf").chmod(0o755)
        installer._install_packages("nginx")

    return install_after


def test_a_busy_dnf_is_waited_for(install_after, tmp_path):
    install_after("echo State : Sleeping; exit 200")
    assert (tmp_path / "nginx").exists()


@pytest.mark.parametrize(
    ("failure", "words"),
    [("echo Error: Failed to download metadata; exit 1", "metadata"), ("kill -9 $$", "add swap")],
)
def test_any_other_failure_is_reported(install_after, failure, words):
    with pytest.raises(Refused, match=words):
        install_after(failure)


def test_the_release_to_return_to_is_the_newest_when_another_is_installed(tmp_path, monkeypatch):
    """An installation keeps only the newest besides its own."""
    monkeypatch.setattr(releases, "root", lambda: str(tmp_path))
    monkeypatch.setattr(installer, "WORKSPACE", str(tmp_path / "workspace"))
    for time_s, name in enumerate("ab"):
        (directory := releases.directory_of(name)).mkdir(parents=True)
        (directory / "complete").touch()
        os.utime(directory, (time_s, time_s))
    order = []
    monkeypatch.setattr(installer, "take_file", lambda *_: (directory / "complete").open("rb"))
    monkeypatch.setattr(installer, "_run", lambda *_: order.append(list(releases.stored_releases())))
    installer.install("c", {"archive": ""}, {"before": "a", "after": "c", "number": 2, "others": ["b"]})
    assert order[-1] == ["a", "b"]
