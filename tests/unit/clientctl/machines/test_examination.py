"""What `doctor --dir` says about machines that it cannot reach, and the commands that it suggests."""

import hashlib
import socket
import ssl
from pathlib import Path
from unittest.mock import Mock

import pytest

from clientctl.cli.remedies import place_beside
from clientctl.errors import NotDone, OutcomeUnknown
from clientctl.tools.doctor.cluster import diagnose
from clientctl.tools.doctor.machines import _renewal_problems, _unit_problems, examine
from clientctl.tools.machines.ssh.command import explain
from clientctl.tools.machines.system_python import inspection, releases
from clientctl.tools.members.cluster_status import ClusterStatus
from clientctl.tools.remedies import DELIVER, Command
from raftd.shared import errors
from raftd.shared.pb.table_pb2 import ServerReport
from raftd.shared.tls.handshake_errors import details_of


def test_without_ssh_a_silent_cluster_is_not_called_down(made, monkeypatch):
    async def fetch_cluster_status(_):
        return ClusterStatus()

    monkeypatch.setenv("RAFTD_SSH", "false")
    first, *others = examine(made, fetch_cluster_status, print).machine_problems
    assert "only appear to be down" in str(first)
    assert "cannot be checked over SSH" in str(others[0])


@pytest.mark.parametrize("is_replicating", [False, True])
def test_a_machine_that_is_off_gets_one_line(made, monkeypatch, is_replicating):
    async def fetch_cluster_status(_):
        found, report = ClusterStatus(), ServerReport(release="1")
        for number, name in enumerate(("n2", "n1"), 1):
            report.table.members.add(id=number, name=name, client_urls=[f"https://10.0.0.{3 - number}:2379"])
        report.table.member_id = report.table.leader = 1
        report.node.entries_behind.update({2: 0} if is_replicating else {})
        found.add("endpoint", [report])
        found.failures["https://10.0.0.4:5379"] = NotDone(errors.UNAVAILABLE, "no route")
        return found

    monkeypatch.setenv("RAFTD_SSH", "sh -c 'echo ssh: Connection timed out >&2; exit 255'")
    problems = diagnose(examine(made, fetch_cluster_status, print)).problems
    off = [it.subject for it in problems if str(it.remedy).startswith("switch it on")]
    assert ("n1" in off, "p1" in off, "app" in off) == (not is_replicating, True, True)
    assert not [it for it in problems if "systemctl start raftd@" in str(it) or "5379" in it.subject]


def test_a_renewal_is_not_blamed_for_a_machine_that_is_off():
    renewal = {"failure": "to n1", "undelivered": {"app": "to app", "n1": "to n1"}}
    assert not list(_renewal_problems("p1", renewal, ["app", "n1"]))
    assert "(to app)" in str(*_renewal_problems("p1", renewal, ["n1"]))
    assert "(bad key)" in str(*_renewal_problems("p1", {"failure": "bad key", "undelivered": {}}, ["n1"]))


@pytest.mark.parametrize(
    "printed",
    [
        "sudo: python3: command not found",
        "sh: 1: exec: python3: not found",
        "sudo-rs: 'python3': command not found",
    ],
)
def test_a_missing_python_is_not_blamed_on_sudo(printed):
    assert explain("n1", 1, [printed]).endswith("install python3 there")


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
        return {"state": state if unit == "proxyd" else "active", "is_enabled": True, "failure": ""}

    monkeypatch.setattr(inspection, "state_of", state_of)
    problems = _unit_problems("p1", inspection.states_of(["raftd-nginx", "proxyd@5401"]))
    assert [str(it).partition("a standalone proxyd ")[2].partition(",")[0] for it in problems] == doing


def test_the_only_remedy_for_expired_certificates_is_their_renewal():
    failure = NotDone(errors.UNAVAILABLE, "TLS handshake failed: certificate has expired")
    (error := ssl.SSLCertVerificationError()).verify_code = 10
    failure.details = details_of(error)
    (problem,) = diagnose(ClusterStatus(failures={"https://n1:2379": failure})).problems
    assert problem.remedy.startswith("renew")


def test_a_check_that_timed_out_is_no_write():
    failure = OutcomeUnknown(errors.DEADLINE_EXCEEDED, "context deadline exceeded")
    problem, _ = diagnose(ClusterStatus(failures={"https://n1:2379": failure})).problems
    assert problem.problem == "does not answer (context deadline exceeded)"


def test_a_compiled_release_is_recognized(tmp_path):
    (package := tmp_path / "lib/python3.15/site-packages/raftd/shared/http2").mkdir(parents=True)
    assert not releases.is_compiled(tmp_path)
    (package / "frames.cpython-315-x86_64-linux-gnu.so").touch()
    assert releases.is_compiled(tmp_path)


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
def test_a_stopped_service_that_no_report_shows_is_reported(unit):
    (problem,) = _unit_problems("p1", {unit: {"state": "inactive", "is_enabled": True, "failure": ""}})
    assert problem.problem == f"{unit} is not running"
