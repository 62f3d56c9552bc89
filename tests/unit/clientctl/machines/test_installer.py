"""Installing Python with a stand-in for dnf 4.14."""

import pytest

from clientctl.tools.machines.system_python import installer
from clientctl.tools.machines.system_python.host import Refused

DNF = """#!/bin/sh
cd "${{0%/*}}"
for package; do :; done
[ -e failed ] || {{ : >failed; {failure}; }}
/bin/ln -s /bin/true "$package"
"""


@pytest.fixture
def prepare_after(tmp_path, monkeypatch):
    """Returns a function that installs Python, while the first run of dnf fails by these commands."""
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(installer, "BUSY_PAUSE_S", 0)
    monkeypatch.setattr(installer, "progress", print)

    def prepare_after(failure):
        (tmp_path / "dnf").write_text(DNF.format(failure=failure))
        (tmp_path / "dnf").chmod(0o755)
        return installer.prepare()

    return prepare_after


def test_a_busy_dnf_is_waited_for(prepare_after):
    assert prepare_after("echo State : Sleeping; exit 200") == "python3.14"


def test_an_older_image_gets_an_older_python(prepare_after):
    assert prepare_after("echo Error: Unable to find a match: python3.14; exit 1") == "python3.11"


@pytest.mark.parametrize(
    ("failure", "words"),
    [("echo Error: Failed to download metadata; exit 1", "metadata"), ("kill -9 $$", "add swap")],
)
def test_no_other_failure_leads_to_the_older_python(prepare_after, failure, words):
    with pytest.raises(Refused, match=words):
        prepare_after(failure)
