"""What `doctor --dir` says about machines that it cannot reach, and the commands that it suggests."""

import hashlib
import socket
import ssl
from pathlib import Path
from unittest.mock import Mock

import pytest

from clientctl.cli.remedies import place_beside
from clientctl.errors import NotDone
from clientctl.tools.doctor.cluster import diagnose
from clientctl.tools.doctor.machines import _of_units, examine
from clientctl.tools.machines.system_python import inspection
from clientctl.tools.members.survey import Survey
from clientctl.tools.remedies import DELIVER, Command
from raftd.shared import errors
from raftd.shared.tls.handshake_errors import details_of


def test_without_ssh_a_silent_cluster_is_not_called_down(made, monkeypatch):
    async def survey(_):
        return Survey()

    monkeypatch.setenv("RAFTD_SSH", "false")
    first, *others = examine(made, survey, print).machine_problems
    assert "only seems down" in str(first)
    assert "cannot be checked by SSH" in str(others[0])


@pytest.mark.parametrize(
    ("directory", "command", "expected"),
    [
        ("certs", DELIVER, "`clientctl deliver`"),
        ("my certs", DELIVER, "`clientctl deliver --dir 'my certs'`"),
        ("other", Command("setup", "--ssh-user", "a"), "`clientctl setup --dir other --ssh-user a`"),
        ("certs", Command("alarm disarm"), "`sudo clientctl alarm disarm` on a node"),
        (
            "certs",
            Command("member replace", "my node"),
            "`sudo clientctl member replace 'my node'` on a node",
        ),
    ],
)
def test_a_remedy_works_where_it_is_printed(tmp_path, monkeypatch, directory, command, expected):
    monkeypatch.chdir(tmp_path)
    Path("certs").mkdir()
    assert place_beside(Path(directory)).format(("run ", command)) == f"run {expected}"


@pytest.mark.parametrize(
    ("state", "doing"), [("active", ["runs"]), ("activating", ["keeps restarting"]), ("failed", [])]
)
def test_a_lone_proxyd_beside_nginx_is_noticed(monkeypatch, state, doing):
    def state_of(unit):
        return {"state": state if unit == "proxyd" else "active", "is_enabled": True, "last_words": ""}

    monkeypatch.setattr(inspection, "state_of", state_of)
    problems = _of_units("p1", inspection.states_of(["raftd-nginx", "proxyd@5401"]))
    assert [str(it).partition("a lone proxyd ")[2].partition(",")[0] for it in problems] == doing


def test_the_only_remedy_for_expired_certificates_is_their_renewal():
    failure = NotDone(errors.UNAVAILABLE, "TLS handshake failed: certificate has expired")
    (error := ssl.SSLCertVerificationError()).verify_code = 10
    failure.details = details_of(error)
    (problem,) = diagnose(Survey(failures={"https://n1:2379": failure})).problems
    assert problem.remedy.startswith("renew")


@pytest.mark.parametrize("folder", ["lib", "lib64"])
def test_a_compiled_release_is_recognized_in_either_folder(tmp_path, folder):
    (package := tmp_path / folder / "python3.15/site-packages/raftd/shared/http2").mkdir(parents=True)
    assert not inspection.is_compiled(tmp_path)
    (package / "frames.cpython-315-x86_64-linux-gnu.so").touch()
    assert inspection.is_compiled(tmp_path)


@pytest.mark.parametrize(
    ("site", "service", "listens", "state"),
    [
        ("as shipped", "running", True, inspection.LISTENING),
        ("as shipped", "running", False, ""),
        ("as shipped", "enabled", False, inspection.ENABLED),
        ("as shipped", "off", True, ""),
        ("edited", "running", True, ""),
        ("edited", "enabled", False, ""),
        (None, "running", True, ""),
    ],
)
def test_only_the_packages_own_site_is_reported(tmp_path, monkeypatch, site, service, listens, state):
    if site:
        (tmp_path / "default").write_text(site)
    shipped = f" /etc/nginx/sites-available/default {hashlib.md5(b'as shipped').hexdigest()}"
    systemd = Mock(is_running=lambda _: service == "running", is_enabled=lambda _: service != "off")
    with socket.socket() as port:
        port.bind(("127.0.0.1", 0))
        if listens:
            port.listen()
        monkeypatch.setattr(inspection, "DEFAULT_SITE", tmp_path / "default")
        monkeypatch.setattr(inspection, "DEFAULT_SITE_PORT", port.getsockname()[1])
        monkeypatch.setattr(inspection, "run", lambda *_: shipped)
        assert inspection.default_site(systemd) == state


@pytest.mark.parametrize("unit", ["raftd-backup", "raftd-nginx", "proxyd@5401"])
def test_a_stopped_service_that_no_survey_shows_is_reported(unit):
    (problem,) = _of_units("p1", {unit: {"state": "inactive", "is_enabled": True, "last_words": ""}})
    assert problem.problem == f"{unit} is not running"
