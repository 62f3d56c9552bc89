"""The settings of the EC2 stack's instances, which are directories here."""

import tomllib

import pytest

from clientctl.tools.machines import ec2
from clientctl.tools.machines.system_python.host import write_text
from clientctl.tools.machines.system_python.systemd import Systemd

MEMBERS = "--members n1=10.80.1.11,n2=10.80.2.12,n3=10.80.3.13"
NODE = f"node --name n1 --secret raftd/n1 --volume vol-1 --priority 1 {MEMBERS}"
PROXY = f"proxy --name p1 --secret raftd/p1 {MEMBERS}"
CLIENT = "client --name client --secret raftd/client --proxies 10.80.1.21:2379"


def upgrade(root, arguments):
    script = f"#!/bin/bash\nexec /opt/raftd-release/deploy/ec2/setup.sh \\\n {arguments} --signal 'a?b&c'\n"
    write_text(root / ec2.USER_DATA.lstrip("/"), script)
    return ec2.main("upgrade", root=str(root))


def settings(root, name):
    return tomllib.loads((root / f"etc/raftd/{name}.toml").read_text())


def test_only_the_volume_lets_a_node_found_a_cluster(tmp_path):
    assert ec2.main("boot", *NODE.split(), root=str(tmp_path)) == 0
    expected = {"initial-cluster-state": "existing", "initial-cluster-token": "raftd", "leader-priority": 1}
    assert expected.items() <= settings(tmp_path, "n1").items()
    assert not list(tmp_path.rglob("NEW-CLUSTER"))


def test_a_node_without_an_operators_key_points_clientctl_to_no_file(tmp_path):
    assert upgrade(tmp_path, NODE) == 0
    assert not list(tmp_path.rglob("*clientctl*"))


def test_an_upgrade_brings_a_new_setting_and_keeps_an_edit(tmp_path, monkeypatch):
    assert ec2.main("boot", *NODE.split(), root=str(tmp_path)) == 0
    file, former = tmp_path / "etc/raftd/n1.toml", ec2.node_settings
    file.write_text(file.read_text().replace("24h", "1h"))
    monkeypatch.setattr(ec2, "node_settings", lambda *given: former(*given) | {"log-level": "warn"})
    assert upgrade(tmp_path, NODE) == 0
    assert {"auto-compaction-retention": "1h", "log-level": "warn"}.items() <= settings(
        tmp_path, "n1"
    ).items()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_the_client_keeps_a_proxy_that_was_added_by_hand(tmp_path, encoding):
    assert upgrade(tmp_path, CLIENT) == 0
    file = tmp_path / "etc/raftd/clientctl.toml"
    file.write_text(file.read_text().replace(":2379", ":2379,10.80.2.22:2379"), encoding, newline="\r\n")
    edited = file.read_bytes()
    assert (upgrade(tmp_path, CLIENT), file.read_bytes()) == (0, edited)


def test_an_upgrade_takes_over_the_files_of_an_earlier_stack(tmp_path, monkeypatch):
    file, history = tmp_path / "etc/nginx/nginx.conf", []
    write_text(file, "least_conn;\n")
    write_text(tmp_path / "etc/raftd/proxyd-1.toml", 'listen-addr = "127.0.0.1:23791"\nlog-level = "warn"\n')

    def control(_self, verb, *units):
        if verb in ("start", "stop", "restart", "reload"):
            history.append((verb, *units))

    def show(_self, unit, name):
        restarts = sum(entry[:2] == ("restart", unit) for entry in history)
        running = {"ActiveState": "active", "InvocationID": str(restarts)}
        return "" if unit == "proxyd" else running.get(name, "")

    monkeypatch.setattr(Systemd, "control", control)
    monkeypatch.setattr(Systemd, "show", show)
    assert upgrade(tmp_path, PROXY) == 0
    assert history == [("reload", "nginx"), ("restart", "proxyd@1"), ("restart", "proxyd@2")]
    assert {"listen-addr": "127.0.0.1:23792", "log-level": "warn"}.items() <= settings(
        tmp_path, "proxyd-2"
    ).items()
    assert file.with_name("nginx.conf.before").read_text() == "least_conn;\n"


def test_deleting_a_proxys_settings_resets_them_and_keeps_the_former_files(tmp_path):
    names = ("nginx/nginx.conf", "raftd/proxyd-1.toml", "raftd/proxyd-2.toml")
    for name in names:
        write_text(tmp_path / "etc" / name, edit := 'log-level = "wrong"\n')
    assert upgrade(tmp_path, PROXY) == 0
    (tmp_path / "etc/raftd/proxyd.toml").unlink()
    assert upgrade(tmp_path, PROXY) == 0
    assert {(tmp_path / f"etc/{name}.before").read_text() for name in names} == {edit}
    assert "log-level" not in settings(tmp_path, "proxyd-1")


@pytest.mark.parametrize(("arguments", "name"), [(NODE, "n1"), (PROXY, "proxyd-1"), (CLIENT, "clientctl")])
def test_a_damaged_file_is_named(tmp_path, capsys, arguments, name):
    write_text(file := tmp_path / f"etc/raftd/{name}.toml", "half")
    assert upgrade(tmp_path, arguments) == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith(f"{file}: ")


def test_missing_user_data_is_named(tmp_path, capsys):
    assert ec2.main("upgrade", root=str(tmp_path)) == 1
    assert "part-001 is missing" in capsys.readouterr().err
