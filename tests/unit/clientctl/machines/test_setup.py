"""`clientctl setup`: the folders follow the description, the first time and every later one."""

import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from unittest.mock import Mock

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import pkcs12

from clientctl.arguments.flags_and_toml import read_config_file
from clientctl.main import run
from clientctl.tools.certificates.issuing import CertificateDirectory
from clientctl.tools.machines.ssh.logins import Logins
from clientctl.tools.members.cluster_status import ClusterStatus
from proxyd.options import ProxyConfiguration
from raftd.options import NodeConfiguration
from raftd.shared import errors
from raftd.shared.settings.configuration import load
from raftd.shared.tls.identity import Role
from tests.support.programs import environment_of, unpack_release
from tests.unit.clientctl.machines.conftest import NODES, certificate


def test_setup_accepts_the_example(tmp_path):
    directory = tmp_path / "certs"
    directory.mkdir(mode=0o700)
    shutil.copy(Path(__file__).parents[4] / "deploy/examples/cluster.toml", directory)
    assert run(["setup", "--dir", str(directory)]) == 0
    holders = {path.parent.name for path in directory.glob("*/server-ca.crt")}
    assert holders >= {"p1", "app", "batch", "alice", "bob"}
    assert (directory / "n3/ssh-destination").read_text() == "ubuntu@n3.mgmt.example.org\n"
    assert not (directory / "batch/ssh-destination").exists()
    # A default limit suits any volume.
    assert (directory / "p1/backup.env").read_text() == "BACKUP_URL=/var/lib/raftd-backup\n"


@pytest.mark.parametrize("days", ["7", "9999"])
def test_setup_states_the_lifetime_that_the_cas_allow(tmp_path, capfd, days):
    assert run(["setup", "--dir", str(tmp_path / "certs"), "--days", days, *NODES]) == 0
    issued = certificate(tmp_path / "certs/n1/server.crt")
    lifetime = issued.not_valid_after_utc - issued.not_valid_before_utc
    assert f"Certificates last {lifetime.days} days" in "".join(capfd.readouterr())


@pytest.mark.parametrize("lifetime", ["1h", "90m", "1d", "36h"])
def test_setup_states_a_short_lifetime_as_it_was_given(tmp_path, capfd, lifetime):
    assert run(["setup", "--dir", str(tmp_path / "certs"), "--lifetime", lifetime, *NODES]) == 0
    assert f"Certificates last {lifetime}:" in "".join(capfd.readouterr())


def test_each_server_accepts_its_configuration(made: Path) -> None:
    for name in ("n1", "n2", "n3"):
        flags = ["--config-file", str(made / name / f"{name}.toml"), "--name", name]
        node = load(NodeConfiguration, "raftd", "0", "", flags, {})
        assert node.members["n3"] == "https://[fd00::3]:2380"
        assert node.retention is not None
        assert all((made / name / it.name).exists() for it in node.peer_certificates.all)
    proxy = load(ProxyConfiguration, "proxyd", "0", "", ["--config-file", str(made / "p1/proxyd.toml")], {})
    assert proxy.addresses == ("10.0.0.1:2379", "n2.example.org:2379", "[fd00::3]:2379")
    assert [it.parent.name for it in made.glob("*/backup.env")] == ["p1"]
    assert (made / "p1" / "backup.env").stat().st_mode & 0o077 == 0
    assert tomllib.loads((made / "app/clientctl.toml").read_text())["endpoints"] == "https://10.0.0.4:5379"
    assert sorted(it.parent.name for it in made.glob("*/operator")) == ["n1", "n2", "n3", "p1"]


@pytest.mark.parametrize(
    "flags",
    [
        ("--proxy", "p1=10.0.0.4"),
        ("--node", "n1"),
        ("--node", "n1=10.0.0.1:2379"),
        ("--node", "root=10.0.0.1"),
        ("--node", "a b=10.0.0.1"),
        ("--node", 'n1=a"b'),
        ("--node", "n1=10.0.0.1", "--node", "n1=10.0.0.2"),
        ("--node", "n1=10.0.0.1", "--proxy", "p1=10.0.0.1"),
        ("--node", "n1=10.0.0.1", "--backup", "a\nb"),
        ("--node", "n1=10.0.0.1", "--backup", "ftp://host/path"),
        ("--node", "n1=10.0.0.1", "--backup", "relative"),
        ("--node", "n1=10.0.0.1", "--backup", "/home/ann/backup"),
        ("--node", "n1=10.0.0.1", "--backup", "/var/tmp"),
        ("--node", "n1=10.0.0.311"),
    ],
)
def test_a_bad_plan_writes_nothing(tmp_path: Path, flags: tuple, capsys: pytest.CaptureFixture) -> None:
    assert run(["setup", "--dir", str(tmp_path / "certs"), *flags]) == 3
    assert len(capsys.readouterr().err.splitlines()) == 1
    assert not (tmp_path / "certs").exists()


def setup(directory, *flags):
    return run(["setup", "--dir", str(directory), *flags])


def contents(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def setting(path, key):
    return tomllib.loads(path.read_text())[key]


def is_revoked(directory, issued, kind="client"):
    listed = x509.load_pem_x509_crl((directory / f"n1/{kind}.crl").read_bytes())
    return listed.get_revoked_certificate_by_serial_number(issued.serial_number) is not None


@pytest.mark.parametrize("name", ["n1/operator/client.key", "n1/operator/server-ca.crt", "n1/n1.toml"])
def test_a_file_in_a_wide_encoding_gets_one_line(made, capfd, name):
    (made / name).write_text((made / name).read_text(), "utf-16")
    capfd.readouterr()
    assert setup(made) == 3
    assert capfd.readouterr().err == f"Error: {made / name} is not UTF-8 text; save it as UTF-8\n"


@pytest.mark.parametrize("flags", [(), NODES])
def test_another_run_changes_nothing(made, flags):
    before = contents(made)
    assert setup(made, *flags) == 0
    assert contents(made) == before


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("way", ["setup", "certs issue", "edit"])
def test_later_machines_get_folders_like_the_first(made, way):
    key = (made / "n1/peer.key").read_bytes()
    flags = ("--node=n4=10.0.0.14", "--proxy=p0=10.0.0.9")
    if way == "edit":
        text = (made / "cluster.toml").read_text().replace("[nodes]", '[nodes]\nn4 = "10.0.0.14"')
        (made / "cluster.toml").write_text(text.replace("[proxies]", '[proxies]\np0 = "10.0.0.9"'))
        way, flags = "setup", ()
    assert run([*way.split(), f"--dir={made}", *flags]) == 0
    assert {it.name for it in (made / "n4").rglob("*")} ^ {it.name for it in (made / "n1").rglob("*")} == {
        "n1.toml",
        "n4.toml",
    }
    assert setting(made / "n1/n1.toml", "initial-cluster").endswith(",n4=https://10.0.0.14:2380")
    assert setting(made / "p1/proxyd.toml", "endpoints").endswith(",https://10.0.0.14:2379")
    assert setting(made / "app/clientctl.toml", "endpoints").count(":5379") == 2
    assert [it.parent.name for it in made.glob("*/backup.env")] == ["p1"]
    assert (made / "n1/peer.key").read_bytes() == key


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_flags_keep_a_file_as_it_was_written(tmp_path, encoding, newline):
    text = '# Ours\n[nodes]\n"n1.a" = "10.0.0.1" # rack 4\n\n[people]\nann = "Admin"\nbob = "client"'
    (tmp_path / "cluster.toml").write_text(text, encoding, newline=newline)
    assert setup(tmp_path, "--node=n2=10.0.0.2", "--remove=bob") == 0
    assert (tmp_path / "cluster.toml").read_text() == (
        '# Ours\n[nodes]\n"n1.a" = "10.0.0.1" # rack 4\nn2 = "10.0.0.2"\n\n[people]\nann = "Admin"\n'
    )
    assert (tmp_path / "ann/client.key").exists()


@pytest.mark.sample(first=1)
@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ("[nodes]", "[node]", "unknown key 'node'"),
        pytest.param("[nodes]", f"x = {'[' * 5000}\n[nodes]", "is not valid TOML", id="nested"),
        ("[nodes]", "[nodes", "is not valid TOML"),
        ("[nodes]", "[nodes]\u00a0", ", column 8)"),
        ('n1 = "10.0.0.1"', "n1 = 1", 'write "n1" = "HOST"'),
        ('n1 = "10.0.0.1"', 'n1.a = "10.0.0.1"', 'write "n1.a" ='),
        ('n1 = "10.0.0.1"', 'n1 = { hosts = "10.0.0.1", ssh = "a b" }', "is not an SSH destination"),
        ('n1 = "10.0.0.1"', 'n9 = "10.0.0.1"', "n1 may still be a member at 10.0.0.1"),
        ('n3 = "fd00::3"', 'n9 = "fd00:0::3"', "n3 may still be a member at fd00::3"),
        ("[proxies]", '[proxies]\np2 = "FD00:0::3"', "n3 and p2 are both at"),
        ("[proxies]", '[proxies]\nbackup-on = "n1"', "move it above the first table"),
        ("[people]", '[people]\nann = "boss"', 'must be "admin" or "client"'),
        ("[people]", '[people]\nn1 = "admin"', "n1 is named twice"),
        ('app = "10.0.0.5"\n', "", None),
        ('"raftd-cluster"', '"other"', "cannot be renamed"),
        ('backup-on = "p1"', 'backup-on = "app"', "is not a node or proxy"),
    ],
)
def test_a_bad_edit_gets_one_line_and_changes_nothing(made, capsys, old, new, words):
    text = (made / "cluster.toml").read_text()
    assert old in text
    (made / "cluster.toml").write_text(text.replace(old, new))
    before = contents(made)
    capsys.readouterr()
    # Without `words`, the edit is good, but it has not reached the folders.
    assert run(["setup" if words else "deliver", f"--dir={made}"]) == 3
    (line,) = capsys.readouterr().err.splitlines()
    assert (words or "run `clientctl setup` first") in line
    assert contents(made) == before


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("flag", ["--remove=nobody", "--remove=root", "--admin=app", "--admin=cluster.toml"])
def test_a_bad_flag_changes_nothing(made, flag):
    before = contents(made)
    assert setup(made, flag) == 3
    assert contents(made) == before


def test_a_retiring_node_keeps_its_vote(made):
    assert setup(made, "--remove=n3") == 0
    assert "n3" not in setting(made / "cluster.toml", "nodes")
    assert not is_revoked(made, certificate(made / "n3/peer.crt"), "peer")
    assert "n3=" in setting(made / "n1/n1.toml", "initial-cluster")


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("command", ["setup --remove p1", "certs revoke p1", "certs revoke n2"])
def test_a_revoked_server_loses_root_and_no_other_does(made, command):
    assert run([*command.split(), f"--dir={made}"]) == 0
    assert setup(made) == 0
    keys = {name: certificate(made / name / "operator/client.crt") for name in ("n1", "n2", "n3", "p1")}
    assert {it.subject.rfc4514_string() for it in keys.values()} == {"CN=root"}
    assert [name for name, it in keys.items() if is_revoked(made, it)] == [command.split()[-1]]
    assert not is_revoked(made, certificate(made / "root/client.crt"))


def test_a_name_that_returns_gets_new_keys(made):
    before = [certificate(made / f"p1/{it}.crt") for it in ("client", "operator/client")]
    assert setup(made, "--remove=p1") == setup(made, "--proxy=p1=10.0.0.4") == 0
    after = [certificate(made / f"p1/{it}.crt") for it in ("client", "operator/client")]
    assert [is_revoked(made, it) for it in (*before, *after)] == [True, True, False, False]


def test_a_folder_keeps_the_operators_settings_and_returns_if_deleted(made):
    with (made / "n1/n1.toml").open("a") as file:
        file.write("election-timeout = 900\n")
    shutil.rmtree(made / "n2")
    assert setup(made, "--node=n1=10.0.0.7", "--remove=app") == 0
    assert setting(made / "n1/n1.toml", "election-timeout") == 900
    assert setting(made / "n1/n1.toml", "listen-peer-urls") == "https://10.0.0.7:2380"
    assert "10.0.0.7" in str(certificate(made / "n1/server.crt").extensions)
    assert (made / "n2/operator/client.key").exists()


@pytest.mark.slow
def test_a_description_of_an_earlier_release_is_up_to_date(tmp_path):
    earlier = unpack_release("c13b7514", tmp_path)
    argv = [
        sys.executable,
        "-m",
        "clientctl",
        "setup",
        *NODES,
        "--client=app=10.0.0.5",
        "--backup=/srv/backup",
    ]
    subprocess.run(argv, cwd=tmp_path, env=os.environ | environment_of(earlier), check=True)
    before = {path: path.read_bytes() for path in (tmp_path / "certs").rglob("*") if path.is_file()}
    assert setup(tmp_path / "certs") == 0
    assert tmp_path / "certs/cluster.toml" in before
    assert {path: path.read_bytes() for path in before} == before


@pytest.mark.slow
def test_a_directory_of_an_earlier_release_is_adopted(tmp_path, capsys):
    earlier = unpack_release("7c876be1", tmp_path)
    certs = tmp_path / "certs"
    for command in (
        ("setup", *NODES, "--client=app=10.0.0.5", "--backup=/srv/backup", "--cluster=ours"),
        ("certs", "issue", "--proxy=p1=10.0.0.4", "--admin=alice"),
    ):
        argv = [sys.executable, "-m", "clientctl", *command]
        subprocess.run(argv, cwd=tmp_path, env=os.environ | environment_of(earlier), check=True)
    (certs / "n2/ssh-destination").write_text("root@jump\n")
    shared, key = certificate(certs / "n3/operator/client.crt"), (certs / "n1/peer.key").read_bytes()
    assert run(["certs", "extend", f"--dir={certs}", "--days=40"]) == 0
    assert shared != certificate(certs / "n3/operator/client.crt") == certificate(certs / "root/client.crt")
    assert run(["certs", "revoke", f"--dir={certs}", "n3"]) == 0
    assert "n3 also has the operator key root" in capsys.readouterr().err

    assert setup(certs) == 0
    assert tomllib.loads((certs / "cluster.toml").read_text()) == {
        "cluster": "ours",
        "backup": "/srv/backup",
        "backup-on": "n1",
        "nodes": {"n1": "10.0.0.1", "n2": {"hosts": ["n2.example.org", "10.0.0.2"], "ssh": "root@jump"}},
        "proxies": {"p1": "10.0.0.4"},
        "clients": {"app": "10.0.0.5"},
        "people": {"alice": "admin"},
    }
    own = [certificate(certs / it / "client.crt") for it in ("root", "n1/operator", "p1/operator", "alice")]
    assert [is_revoked(certs, it) for it in (shared, *own)] == [True, False, False, False, False]
    assert (certs / "n1/peer.key").read_bytes() == key
    before = contents(certs)
    assert setup(certs) == 0
    assert contents(certs) == before


def test_a_person_is_exported_for_a_browser(made, tmp_path, capsys):
    file = tmp_path / "ann.p12"
    assert setup(made, "--admin=ann") == 0
    capsys.readouterr()
    assert run(["certs", "export", f"--dir={made}", "ann", str(file)]) == 0
    password = capsys.readouterr().out.strip().encode()
    key, issued, _ = pkcs12.load_key_and_certificates(file.read_bytes(), password)
    assert (issued, key.public_key()) == (certificate(made / "ann/client.crt"), issued.public_key())
    assert file.stat().st_mode & 0o077 == 0
    assert setup(made, "--remove=ann") == 0
    for name in ("ann", "p1", "nobody"):
        assert run(["certs", "export", f"--dir={made}", name, str(file)]) == 3


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("command", ["setup --remove app", "certs revoke app"])
@pytest.mark.parametrize("unwritable", ["authorities/client-ca.key", "n1/client-ca.crt"])
def test_an_interrupted_revocation_is_completed(made, tmp_path, command, unwritable):
    issued = certificate(made / "app/client.crt")
    (made / unwritable).rename(tmp_path / "aside")
    (made / unwritable).mkdir()
    assert run([*command.split(), f"--dir={made}"]) == 3
    (made / unwritable).rmdir()
    (tmp_path / "aside").rename(made / unwritable)
    assert setup(made, "--remove=app") == 0
    assert is_revoked(made, issued)
    assert len({it.read_bytes() for it in made.glob("*/client.crl")}) == 1


@pytest.mark.parametrize(("hosts", "has_left"), [("10.0.0.8", True), ("p1.example.org,10.0.0.4", False)])
def test_a_proxy_leaves_no_valid_keys_at_its_former_address(made, hosts, has_left):
    paths = [made / f"p1/{it}.crt" for it in ("client", "operator/client")]
    before = [certificate(it) for it in paths]
    assert setup(made, f"--proxy=p1={hosts}") == 0
    assert [is_revoked(made, it) for it in before] == [has_left, has_left]
    assert not any(is_revoked(made, certificate(it)) for it in paths)


@pytest.mark.parametrize("command", ["extend", "show"])
def test_the_folder_of_a_revoked_holder_may_be_deleted(made, capsys, command):
    assert setup(made, "--remove=p1") == 0
    shutil.rmtree(made / "p1")
    capsys.readouterr()
    assert run(["certs", command, f"--dir={made}"]) == 0
    assert "app" in capsys.readouterr().out


def test_a_member_is_not_revoked_because_nodes_without_ssh_are_silent(tmp_path, monkeypatch):
    async def nobody_answers(client, others=()):
        return ClusterStatus()

    for module in ("machines.observe.observation", "machines.delivery", "members.reconciliation"):
        monkeypatch.setattr(f"clientctl.tools.{module}.fetch_cluster_status", nobody_answers)
    certs = tmp_path / "certs"
    assert run(["certs", "init", f"--dir={certs}", *NODES]) == 0
    assert setup(certs, "--remove=n3") == 0
    assert run(["deliver", f"--dir={certs}", "--wait=1ms"]) == 3
    assert not is_revoked(certs, certificate(certs / "n3/peer.crt"), "peer")


@pytest.mark.parametrize(
    ("flags", "destination"),
    [
        ([], "root@10.0.0.1"),
        (["--ssh-user=ubuntu"], "ubuntu@10.0.0.1"),
        (["--ssh=n1=alias"], "alias"),
        (["--ssh-user=ubuntu", "--ssh=n1=2001:db8::1"], "ubuntu@2001:db8::1"),
        (["--ssh-user=ubuntu", "--ssh=n1=root@10.0.0.1"], "root@10.0.0.1"),
        (["--ssh-user=ubuntu", "--ssh=n1=public:2222"], "ssh://ubuntu@public:2222"),
    ],
)
def test_the_ssh_destination_is_recorded(made, flags, destination):
    for given in (flags, ["--admin=alice"]):
        assert run(["setup", f"--dir={made}", *given]) == 0
        assert (made / "n1/ssh-destination").read_text() == f"{destination}\n"


@pytest.mark.parametrize(
    "flag", ["--ssh=n9=host", "--ssh=n1=host:99999", "--renew-on=n9", "--ssh-user=two words"]
)
def test_a_wrong_ssh_setting_changes_nothing(made, flag):
    before = (made / "cluster.toml").read_text()
    assert run(["setup", f"--dir={made}", flag]) == 3
    assert (made / "cluster.toml").read_text() == before


@pytest.mark.parametrize("days", [365, 3650])
def test_a_lifetime_holds_for_old_and_new_holders(made, capsys, days):
    """No certificate outlasts its CA."""
    assert run(["setup", f"--dir={made}", f"--lifetime={days}"]) == 0
    assert "or the cluster will stop" in capsys.readouterr().err
    assert run(["setup", f"--dir={made}", "--node=n4=10.0.0.14"]) == 0
    assert "extended" not in capsys.readouterr().err
    for path in ("n1/peer.crt", "n4/server.crt", "p1/operator/client.crt", "root/client.crt"):
        found = certificate(made / path)
        assert (found.not_valid_after_utc - found.not_valid_before_utc).days == min(days, 1825)


def append(path, text):
    with path.open("a") as file:
        file.write(text)


def describe(made, line):
    lines = [it for it in (made / "cluster.toml").read_text().splitlines() if "backup-max-size" not in it]
    (made / "cluster.toml").write_text("\n".join([line, *lines, ""]))


def test_a_limit_in_backup_env_stays_until_the_description_has_one(made, capsys):
    file = made / "p1/backup.env"
    append(file, "BACKUP_MAX_SIZE=80GiB\n")
    for line, limit, warns in (
        ("", "80GiB", False),
        ('backup-max-size = "2GB"', "2GB", True),
        ('backup-max-size = "3GB"', "3GB", False),
        ("", "", False),
    ):
        describe(made, line)
        capsys.readouterr()
        assert setup(made) == 0
        assert "".join(re.findall("BACKUP_MAX_SIZE=(.*)", file.read_text())) == limit
        assert ("Warning" in capsys.readouterr().err) == warns


@pytest.mark.parametrize(
    ("file", "old", "new", "words"),
    [
        (
            "p1/backup.env",
            "bucket/one",
            "bucket/two",
            "replaced BACKUP_URL in .* edit backup in cluster.toml",
        ),
        ("p1/backup.env", "=2GB", "=80GB", "replaced BACKUP_MAX_SIZE in .* edit backup-max-size in"),
        ("n1/n1.toml", ':2379"', ':2379,http://127.0.0.1:2379"', "replaced listen-client-urls, .* addresses"),
        ("p1/proxyd.toml", ":5379", ":6000", "replaced listen-addr in"),
        ("app/clientctl.toml", ":5379", ":6000", "replaced endpoints in"),
        ("root/clientctl.toml", ":5379", ":6000", "replaced endpoints in"),
    ],
)
def test_a_replaced_line_is_named_with_the_place_where_it_belongs(made, capsys, file, old, new, words):
    describe(made, 'backup-max-size = "2GB"')
    assert setup(made, "--node=n4=10.0.0.14", "--backup=s3://bucket/one/") == 0
    assert "Warning" not in capsys.readouterr().err
    (made / file).write_text((made / file).read_text().replace(old, new))
    assert setup(made) == 0
    assert re.search(f"Warning: {words}", capsys.readouterr().err)


def test_an_unrelated_edit_does_not_pass_for_an_edit_of_the_addresses(made, capsys):
    for number, command in enumerate(
        [
            "setup --node=a4=10.0.0.14",
            "setup --remove=n3",
            "setup --node=n5=10.0.0.15",  # while n3 is retiring
            "certs revoke n3",
            "setup --node=n1=10.0.0.7 --proxy=p2=10.0.0.8",
        ]
    ):
        for file in ("n1/n1.toml", "p1/proxyd.toml", "app/clientctl.toml"):
            append(made / file, f"own-{number} = 1\n")
        assert run([*command.split(), f"--dir={made}"]) == 0
        assert "replaced" not in capsys.readouterr().err
    (made / "p1/proxyd.toml").write_text((made / "p1/proxyd.toml").read_text().replace(":5379", ":6000"))
    assert setup(made, "--node=n6=10.0.0.16") == 0
    assert "replaced listen-addr in" in capsys.readouterr().err


@pytest.mark.parametrize("flags", [[], ["--backup="]])
def test_lines_that_cannot_follow_the_backup_from_a_revoked_machine_are_named(made, capsys, flags):
    append(made / "p1/backup.env", "BACKUP_FLAGS=--keep 30d\n")
    (made / "n1/backup.env").write_text("# ours\n")
    text = re.sub(r"(?m)^p1 =.*", "", (made / "cluster.toml").read_text())
    (made / "cluster.toml").write_text(text.replace('"p1"', '"n1"'))
    assert setup(made, *flags) == 0
    assert f"moved {made}/p1/backup.env to backup.env.unused" in capsys.readouterr().err
    assert "--keep 30d" in (made / "p1/backup.env.unused").read_text()


@pytest.mark.parametrize("flags", [[], ["--remove=p1"]])
def test_a_backup_that_returns_names_the_lines_that_were_set_aside(made, capsys, flags):
    append(made / "p1/backup.env", "BACKUP_FLAGS=--keep 30d\n")
    assert setup(made, "--backup=", *flags) == 0
    for url, is_named in (("s3://bucket/one", True), ("s3://bucket/two", False)):
        capsys.readouterr()
        assert setup(made, f"--backup={url}") == 0
        assert (f"does not read {made}/p1/backup.env.unused" in capsys.readouterr().err) == is_named


@pytest.mark.parametrize("way", ["backup-on", "--remove"])
def test_the_operators_lines_follow_the_backup_to_another_machine(made, way):
    append(made / "p1/backup.env", "# ours\nBACKUP_FLAGS=--keep 30d\n")
    text = (made / "p1/backup.env").read_text()
    if way == "backup-on":
        (made / "cluster.toml").write_text((made / "cluster.toml").read_text().replace('"p1"', '"n1"'))
    assert setup(made, *["--remove=p1"] * (way == "--remove")) == 0
    assert ((made / "n1/backup.env").read_text(), list(made.glob("*/*.unused"))) == (text, [])
    assert (made / "p1/backup.env").exists() == (way == "--remove")


@pytest.mark.parametrize(
    ("folder", "flags", "words"),
    [("p1", ["--backup="], "cluster.toml has no backup"), ("n2", [], "p1/backup.env.")],
)
def test_a_backup_env_that_no_service_reads_is_set_aside(made, capsys, folder, flags, words):
    for line in ("AWS_PROFILE=first\n", "AWS_PROFILE=second\n"):
        append(made / folder / "backup.env", line)
        assert setup(made, *flags) == 0
        assert words in capsys.readouterr().err
    aside = made / folder / "backup.env.unused"
    assert re.findall("AWS_PROFILE=(.*)", aside.read_text()) == ["first", "second"]
    assert (aside.stat().st_mode & 0o077, (made / folder / "backup.env").exists()) == (0, False)


def test_only_the_url_that_setup_has_written_is_removed_without_a_word(made, capsys):
    assert setup(made, "--backup=") == 0
    assert ("Warning" in capsys.readouterr().err, list(made.glob("p1/backup.env*"))) == (False, [])
    (made / "p1/backup.env").write_text("BACKUP_URL=s3://typed\n")
    assert setup(made) == 0
    assert "give --backup URL" in capsys.readouterr().err
    assert (made / "p1/backup.env.unused").read_text() == "BACKUP_URL=s3://typed\n"


def test_a_changed_value_keeps_its_comment(made):
    text = (made / "cluster.toml").read_text()
    (made / "cluster.toml").write_text(text.replace('"10.0.0.1"', '"10.0.0.1"  # rack #4'))
    assert setup(made, "--node=n1=10.0.0.7") == 0
    assert 'n1 = "10.0.0.7"  # rack #4\n' in (made / "cluster.toml").read_text()


@pytest.mark.parametrize("command", ["setup", "certs init", "setup again", "certs renew n1"])
def test_a_directory_with_keys_ignores_itself_in_git(tmp_path, command):
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    directory = tmp_path / "NEW"
    is_first = command in ("setup", "certs init")
    assert run([*(command.split() if is_first else ["setup"]), f"--dir={directory}", *NODES]) == 0
    if not is_first:
        (directory / ".gitignore").unlink()  # as an earlier release has left it
        assert run([*command.removesuffix("again").split(), f"--dir={directory}"]) == 0
    assert subprocess.check_output(["git", "status", "--porcelain"], cwd=tmp_path) == b""


@pytest.mark.parametrize("command", ["setup", "certs init"])
@pytest.mark.parametrize("folder", [".", "inner"])
@pytest.mark.parametrize("rules", [None, "*.log", "*.log\r\n"])
def test_among_other_files_git_ignores_only_the_certificates(tmp_path, command, folder, rules):
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    (directory := tmp_path / folder).mkdir(exist_ok=True)
    (directory / "notes").touch()
    if rules:
        (directory / ".gitignore").write_text(rules)
        (directory / "a.log").touch()
    assert run([*command.split(), f"--dir={directory}", *NODES]) == 0
    assert run(["certs", "issue", f"--dir={directory}", "--client=late"]) == 0
    listed = subprocess.check_output(["git", "ls-files", "--others", "--exclude-standard"], cwd=directory)
    assert set(listed.split()) - {b"cluster.toml"} == {b".gitignore", b"notes"}
    assert (directory / ".gitignore").read_text().count("/n1\n") == 1


def test_an_emptied_gitignore_stays_empty(made):
    (made / ".gitignore").write_text("")
    assert setup(made, "--node=n4=10.0.0.14") == 0
    assert (made / ".gitignore").read_text() == ""


@pytest.mark.parametrize(("flag", "endpoints"), [("--admin", 4), ("--client", 1)])
def test_a_persons_settings_work_wherever_the_folder_is(made, tmp_path, flag, endpoints):
    assert run(["setup", f"--dir={made}", flag, "ann"]) == 0
    settings = read_config_file(str((made / "ann").rename(tmp_path / "moved") / "clientctl.toml"))
    assert len(settings["endpoints"]) == endpoints
    assert all(Path(settings[name]).is_file() for name in ("cacert", "cert", "key"))


def test_only_setup_replaces_a_persons_own_endpoints_and_says_so(made, monkeypatch, capsys):
    assert run(["setup", f"--dir={made}", "--admin=ann"]) == 0
    (file := made / "ann/clientctl.toml").write_text(text := 'endpoints = "https://public.example:5379"\n')
    monkeypatch.setattr(Logins, "open", Mock(side_effect=OSError("no machine answers")))
    run(["deliver", f"--dir={made}", "--dry-run"])
    assert "checking the machines" in capsys.readouterr().err
    assert file.read_text() == text
    assert run(["setup", f"--dir={made}"]) == 0
    assert re.search(r"Warning: .*ann/clientctl.toml", "".join(capsys.readouterr()))
    assert run(["setup", f"--dir={made}", "--proxy=p2=10.0.0.22"]) == 0
    assert "ann/clientctl.toml" not in "".join(capsys.readouterr())


def test_each_server_lists_what_there_is_to_scrape(made):
    def targets(name):
        groups = json.loads((made / name / "prometheus-targets.json").read_text())
        assert len({tuple(it["labels"].values()) for it in groups}) == len(groups)
        return [f"{it['labels']['job']} {it['targets'][0].removeprefix('127.0.0.1:')}" for it in groups]

    assert (targets("n1"), targets("p1")) == (["raftd 2381"], ["proxyd 5381", "raftd-backup 6381"])
    file = made / "n1/n1.toml"
    file.write_text(file.read_text().replace("http://127.0.0.1:2381", "https://[::1]:1,http://0.0.0.0:9000"))
    file = made / "cluster.toml"
    file.write_text(file.read_text().replace('backup-on = "p1"', 'backup-on = "n1"'))
    assert run(["setup", f"--dir={made}", "--nginx"]) == 0
    assert targets("n1") == ["raftd 9000", "raftd-backup 6381"]
    assert targets("p1") == ["proxyd 5381", "proxyd 5382", "raftd-nginx 5400"]


@pytest.mark.parametrize("command", ["extend", "renew --all", "issue --node=n1=10.0.0.1"])
@pytest.mark.parametrize("days", [7, 365])
def test_later_certificates_have_the_chosen_lifetime(tmp_path, command, days):
    directory = f"--dir={tmp_path}/certs"
    assert run(["setup", directory, "--node=n1=10.0.0.1", f"--lifetime={days}d", "--days=1d"]) == 0
    assert run(["certs", *command.split(), directory]) == 0
    assert round(CertificateDirectory(tmp_path / "certs").lifetime_days("n1", Role.NODE)) == days


def test_a_lifetime_that_one_failed_renewal_would_end_is_refused(made):
    assert run(["setup", f"--dir={made}", "--renew-on=n1", "--lifetime=1d"]) == 2


def test_a_directory_may_precede_a_command_that_has_its_own(made, capsys):
    capsys.readouterr()
    assert run([f"--dir={made}", "certs", "show"]) == 0
    assert "n1" in capsys.readouterr().out


def test_a_command_with_a_directory_dials_through_its_servers(made, monkeypatch, capsys):
    monkeypatch.setenv("CLIENTCTL_ENDPOINTS", "127.0.0.1:1")
    monkeypatch.setattr(Logins, "open", Mock())
    dial = Mock(side_effect=errors.Status(errors.UNAVAILABLE, "no tunnel"))
    monkeypatch.setattr(Logins, "dialling", Mock(return_value=dial))
    assert run(["member", "list", f"--dir={made}", "--timeout=100ms"]) == 3
    assert dial.call_args_list[0].args[0].endswith(":5379")
    dial.reset_mock()
    monkeypatch.setattr("clientctl.tools.machines.observe.operator_client.CALL_TIMEOUT_S", 0.1)
    assert run(["snapshot", "save", f"{made}/saved.db", f"--dir={made}"]) == 3
    assert {it.args[0][-5:] for it in dial.call_args_list} == {":2379"}
    assert run(["get", "key", f"--dir={made}/absent"]) == 2
    assert "cluster.toml does not exist" in capsys.readouterr().err
