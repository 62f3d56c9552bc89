"""What a delivery does to a machine's files. Each machine is a directory; `tests/e2e/machines` has real
ones."""

import re
import shutil
import tomllib

import pytest

from clientctl.main import run
from clientctl.tools.machines.raftd_python import receiver
from clientctl.tools.machines.ssh import remote


@pytest.fixture
def ask(made, connection):
    return lambda name, action="install": remote.ask(
        connection, action, name, receiver.read_folder(made / name)
    )


@pytest.fixture
def etc(tmp_path):
    return tmp_path / "machine/etc/raftd"


def edit(path, old, new):
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new))


def test_a_folder_is_installed_once(ask, made, etc):
    assert "wrote proxyd.toml" in ask("p1").changes
    assert (etc / "operator/client.key").read_bytes() == (made / "p1/operator/client.key").read_bytes()
    modes = [(etc / it).stat().st_mode & 0o777 for it in ("tls/server.key", "tls/client.crl", "backup.env")]
    assert modes == [0o640, 0o644, 0o600]
    assert ask("p1") == remote.Reply([], receiver.EMPTY, [])


@pytest.mark.slow
def test_local_settings_stay_unless_the_folder_changes_them(ask, made, etc):
    ask("n1")
    edit(etc / "n1.toml", '"24h"', '"1h"  # ours')
    edit(etc / "n1.toml", ":2381", ":9999")
    edit(made / "n1/n1.toml", ":2381", ":2382")
    assert run(["setup", f"--dir={made}", "--node=n4=10.0.0.14"]) == 0
    assert ask("n1").changes == ["updated clientctl.toml", "updated n1.toml"]
    edited = (made / "n1/n1.toml").read_text().replace('"24h"', '"1h"  # ours')
    assert (etc / "n1.toml").read_text() == f'{edited}initial-cluster-state = "existing"\n'


@pytest.mark.slow
def test_the_backups_credentials_survive_another_url(ask, made, etc):
    ask("p1")
    edit(etc / "backup.env", "\n", "\nAWS_PROFILE=ours\n")
    assert run(["setup", f"--dir={made}", "--backup=s3://bucket/two"]) == 0
    ask("p1")
    assert (etc / "backup.env").read_text() == "BACKUP_URL=s3://bucket/two\nAWS_PROFILE=ours\n"


def test_the_backups_limit_follows_the_description(ask, made, etc):
    ask("p1")
    original = (made / "cluster.toml").read_text()
    edit(etc / "backup.env", "\n", "\nBACKUP_MAX_SIZE=1MiB\n")  # as `doctor` advises
    for size, status, installed in (("20", 3, ["1MiB"]), ("20 GiB", 0, ["20GiB"]), ("", 0, [])):
        (made / "cluster.toml").write_text(f'backup-max-size = "{size}"\n{original}')
        assert run(["setup", f"--dir={made}"]) == status
        ask("p1")
        assert re.findall("BACKUP_MAX_SIZE=(.*)", (etc / "backup.env").read_text()) == installed


def test_a_node_with_other_ports_is_not_broken(ask, made, etc):
    etc.mkdir(parents=True)
    text = (made / "n1/n1.toml").read_text().replace(":2380", ":7000")
    (etc / "n1.toml").write_text(text)
    assert "its peer URL is https://10.0.0.1:7000" in ask("n1").error
    assert (etc / "n1.toml").read_text() == text


def test_an_old_copy_of_a_folder_reverts_nothing(ask, made, etc, tmp_path):
    old = receiver.read_folder(made / "n1")
    assert run(["certs", "extend", f"--dir={made}"]) == 0
    assert run(["setup", f"--dir={made}", "--remove=p1"]) == 0
    ask("n1")
    receiver.Receiver(old, str(tmp_path / "machine")).install(updates=False)
    for file in ("client.crl", "peer.crt"):
        assert (etc / "tls" / file).read_text() == (made / "n1" / file).read_text() != old[file]
    assert ":5379" not in tomllib.loads((etc / "clientctl.toml").read_text())["endpoints"]


@pytest.mark.slow
def test_a_machine_is_not_taken_for_another(ask, made, etc):
    ask("n1")
    assert "this machine is n1" in ask("n2").error
    assert "left alone" in ask("n2", "retire").changes[0]
    assert (etc / "tls/peer.key").read_bytes() == (made / "n1/peer.key").read_bytes()


@pytest.mark.slow
def test_a_retired_node_keeps_its_data_and_can_be_used_again(ask, etc, tmp_path):
    ask("n1")
    (data := tmp_path / "machine/var/lib/raftd/n1").mkdir(parents=True)
    (data / "log.mdb").write_text("entries")
    assert not ask("n1", "retire").error
    assert not list(etc.rglob("*.*"))
    assert [it.read_text() for it in data.parent.glob("n1.removed-*/log.mdb")] == ["entries"]
    assert ask("n2").error == ""


@pytest.mark.slow
def test_the_list_of_a_replaced_ca_leaves_with_it(connection, made, etc, tmp_path):
    assert run(["setup", f"--dir={made}", "--remove=app"]) == 0
    (new := tmp_path / "new").mkdir()
    (new / "cluster.toml").write_text((made / "cluster.toml").read_text())
    assert run(["setup", f"--dir={new}"]) == 0
    files = receiver.read_folder(new / "n1")
    both = {it: (made / "n1" / it).read_text() + files[it] for it in ("client-ca.crt", "client.crl")}
    for delivered in (files | both, files):
        assert not remote.ask(connection, "install", "n1", delivered).error
        assert {it: (etc / "tls" / it).read_text() for it in both} == {it: delivered[it] for it in both}


@pytest.mark.parametrize("own", ["", "# ours\nAWS_REGION='eu\nwest'\n"])
@pytest.mark.slow
def test_credentials_that_are_added_to_the_folder_later_are_delivered(ask, made, etc, own):
    ask("p1")
    url = (made / "p1/backup.env").read_text()
    (etc / "backup.env").write_text(url + own)
    for lines in ("AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b\\1\n", 'AWS_ACCESS_KEY_ID="c d"\n', ""):
        (made / "p1/backup.env").write_text(url + lines)
        assert ask("p1").changes == ["updated backup.env"]
        assert (etc / "backup.env").read_text() == url + own + lines
    assert (etc / "backup.env").stat().st_mode & 0o077 == 0


@pytest.mark.parametrize(
    ("file", "old", "new", "setting"),
    [
        ("backup.env", "bucket/one", "bucket/two", "BACKUP_URL"),
        ("backup.env", "\n", "\nAWS_PROFILE=ours\n", "AWS_PROFILE"),
        ("proxyd.toml", ":5381", ":5382", "listen-metrics-urls"),
    ],
)
@pytest.mark.slow
def test_a_first_delivery_names_the_settings_that_it_does_not_apply(ask, made, etc, file, old, new, setting):
    ask("p1")
    shutil.rmtree(etc / "delivered")  # earlier releases wrote none
    edit(made / "p1" / file, old, new)
    assert ask("p1").changes == [
        f"kept its own {setting}; to use the folder's value, edit {etc / file} there"
    ]
    assert ask("p1").changes == []


def test_an_empty_volume_holds_no_member(made, tmp_path):
    (tmp_path / "var/lib/raftd/n1/lost+found").mkdir(parents=True)
    machine = receiver.Receiver(receiver.read_folder(made / "n1"), str(tmp_path))
    assert machine.answer("join", "n1") == {"changes": [], "node": receiver.EMPTY, "stale": []}


@pytest.mark.parametrize("encodings", [("utf-16", "ascii"), ("ascii", "utf-16"), ("utf-16-be", "utf-8-sig")])
def test_pem_files_that_were_concatenated_from_several_encodings_are_refused(made, encodings):
    file = made / "n1/client.crl"
    text = file.read_text()
    file.write_bytes(b"".join(text.encode(encoding) for encoding in encodings))
    with pytest.raises(receiver.Refused, match=r"client\.crl is not UTF-8 text"):
        receiver.read_folder(made / "n1")


def test_a_node_may_found_a_cluster_only_when_it_is_told_to(ask, etc, tmp_path):
    data = tmp_path / "machine/var/lib/raftd/n1"
    ask("n1")
    assert tomllib.loads((etc / "n1.toml").read_text())["initial-cluster-state"] == "existing"
    assert not data.exists()
    assert ask("n1", "found").node == receiver.EMPTY
    (data / "NEW-CLUSTER").unlink()
    (data / "log.mdb").touch()
    assert "already contains data" in ask("n1", "found").error
    (data / "NO-DATA").touch()
    assert not ask("n1", "found").error
    assert (data / "NEW-CLUSTER").exists()


def test_a_folder_that_is_installed_by_hand_founds_no_second_cluster(made, tmp_path):
    def may_found(machine):
        assert receiver.main(str(tmp_path / machine), str(made / "n1")) == 0
        return (tmp_path / machine / "var/lib/raftd/n1/NEW-CLUSTER").exists()

    assert may_found("first")
    shutil.rmtree(tmp_path / "first/var/lib/raftd")
    assert not may_found("first")
    (made / receiver.BOOTSTRAPPED_FILE).touch()
    assert run(["setup", f"--dir={made}"]) == 0
    assert not may_found("second")


def test_a_restored_node_that_waits_for_the_others_has_data(made, tmp_path, monkeypatch):
    (data := tmp_path / "var/lib/raftd/n1").mkdir(parents=True)
    (data / "data.mdb").touch()
    shown = {"ActiveState": "active", "StatusText": "forming the cluster: waiting for n3"}
    monkeypatch.setattr(receiver.Systemd, "show", lambda _self, _unit, name: shown.get(name, ""))
    machine = receiver.Receiver(receiver.read_folder(made / "n1"), str(tmp_path))
    assert machine.answer("stop", "n1")["node"] == receiver.MEMBER
    (data / "NO-DATA").touch()
    assert machine.answer("stop", "n1")["node"] == receiver.EMPTY


@pytest.mark.parametrize("name", ["n1", "p1", "app"])
def test_only_the_expected_names_count_whatever_the_folder_is_called(made, tmp_path, name):
    folder = shutil.copytree(made / name, tmp_path / "n1.old")
    for stray in ("n1.old.toml", "n2.toml", "._clientctl.toml", "._client.key", "client-ca.key", "old.crl"):
        (folder / stray).write_text("")
    assert receiver.read_folder(folder) == receiver.read_folder(made / name)


def test_the_proxyd_behind_nginx_follow_the_machines_own_settings(made, tmp_path, etc):
    def deliver(flag):
        assert run(["setup", f"--dir={made}", flag, "--backup="]) == 0
        machine = receiver.Receiver(receiver.read_folder(made / "p1"), str(tmp_path / "machine"))
        machine.install(updates=True)
        machine.start()
        return [tomllib.loads(path.read_text()) for path in sorted(etc.glob("proxyd-*.toml"))]

    assert [it["listen-addr"] for it in deliver("--nginx=3")] == [f"127.0.0.1:540{n}" for n in (1, 2, 3)]
    assert "listen 10.0.0.4:5379 " in (etc / "raftd-nginx.conf").read_text()
    edit(etc / "proxyd.toml", "127.0.0.1:5381", "[::1]:9000")
    assert [it["listen-metrics-urls"] for it in deliver("--nginx")] == [
        "http://[::1]:9000",
        "http://[::1]:9001",
    ]
    assert deliver("--nginx=0") == list(etc.parent.rglob("*nginx*")) == []


@pytest.mark.parametrize("state", ["is_running", "is_starting", "is_enabled"])
def test_a_lone_proxyd_beside_nginx_is_stopped(made, tmp_path, monkeypatch, state):
    calls = []
    monkeypatch.setattr(receiver.Systemd, "control", lambda _self, *words: calls.append(words) or "")
    monkeypatch.setattr(receiver.Systemd, state, lambda _self, unit: unit == "proxyd")
    assert run(["setup", f"--dir={made}", "--nginx", "--backup="]) == 0
    machine = receiver.Receiver(receiver.read_folder(made / "p1"), str(tmp_path / "machine"))
    machine.install(updates=True)
    machine.start()
    assert ("disable", "--now", "proxyd") in calls


@pytest.mark.parametrize(("before", "after", "failing"), [(0, 2, "raftd-nginx"), (2, 0, "proxyd")])
def test_all_that_served_returns_if_turning_nginx_on_or_off_fails(
    made, tmp_path, monkeypatch, before, after, failing
):
    running, enabled = set(), set()

    def control(_self, verb, *arguments):
        units = set(arguments) - {"--now"}
        if verb == "start" and failing in units:
            raise receiver.Refused("it has failed")
        change = set.update if verb in ("start", "enable") else set.difference_update
        if verb in ("enable", "disable"):
            change(enabled, units)
        if verb in ("start", "stop") or "--now" in arguments:
            change(running, units)
        return ""

    def deliver(count):
        assert run(["setup", f"--dir={made}", f"--nginx={count}", "--backup="]) == 0
        machine = receiver.Receiver(receiver.read_folder(made / "p1"), str(tmp_path / "machine"))
        machine.install(updates=True)
        machine.start()

    monkeypatch.setattr(receiver.Systemd, "control", control)
    monkeypatch.setattr(receiver.Systemd, "is_running", lambda _self, unit: unit in running)
    monkeypatch.setattr(receiver.Systemd, "is_enabled", lambda _self, unit: unit in enabled)
    monkeypatch.setattr(receiver.journal, "failure", lambda _unit: "")
    deliver(before)
    serving = set(running)
    with pytest.raises(receiver.Refused, match=f"{failing} failed to start"):
        deliver(after)
    assert serving <= running & enabled
    assert failing not in enabled
