"""`bench --dir`, with stand-ins for the machines. `tests/e2e/machines/test_measure_guide.py` has real
ones."""

from types import SimpleNamespace

import pytest

from bench.live import over_ssh
from clientctl.tools.members.steps import Blocked


def test_the_report_is_kept_if_the_cluster_does_not_recover(tmp_path, monkeypatch, capsys):
    def never_healthy(*_):
        raise Blocked("n1 is down")

    monkeypatch.setattr(over_ssh._Run, "_confirm", lambda _: None)
    monkeypatch.setattr(over_ssh._Run, "_wait_for_spare_member", never_healthy)
    machines = [SimpleNamespace(name="app", ssh="app")]
    folders = SimpleNamespace(description=SimpleNamespace(machines=machines, of=lambda _: machines))
    connection = SimpleNamespace(call=lambda *_, **__: '{"lost": 1}')
    logins = SimpleNamespace(open=list, to=lambda _: connection)
    order = over_ssh.Order(tmp_path, ["failover"], None, ["kill"], 1, True)
    assert over_ssh._Run(order, folders, logins).run() == {"lost": 1}
    assert "n1 is down; run `clientctl doctor`" in capsys.readouterr().err


def test_without_a_terminal_the_faults_need_a_flag(tmp_path, monkeypatch):
    monkeypatch.setattr(over_ssh._Run, "_wait_for_spare_member", lambda *_, **__: None)
    folders = SimpleNamespace(description=SimpleNamespace(of=lambda _: [], cluster="c"))
    order = over_ssh.Order(tmp_path, ["failover"], None, ["kill"], 1, False)
    with pytest.raises(over_ssh.Refused, match="or with --yes"):
        over_ssh._Run(order, folders, None)._confirm()
