"""`clientctl deliver` to machines that are directories. No cluster runs."""

import json
import shutil

import pytest
from cryptography import x509

from clientctl.main import run
from clientctl.tools.machines import delivery
from clientctl.tools.machines.describe import renewal_files
from clientctl.tools.machines.describe.description import DescriptionFile
from clientctl.tools.machines.describe.last_seen import LastSeen
from clientctl.tools.machines.observe import attempts, software
from clientctl.tools.machines.raftd_python import receiver
from clientctl.tools.machines.system_python.host import write_text
from clientctl.tools.members.cluster_status import ClusterStatus
from clientctl.tools.members.steps import Blocked
from raftd.shared.pb.table_pb2 import ServerReport
from raftd.shared.tls.loader import version_of
from tests.unit.clientctl.machines.conftest import certificate


@pytest.fixture
def deliver(made, directories, monkeypatch, capsys):
    """Returns the exit status, and the lines by machine."""
    for stage in ("_bootstrap", "_start", "_change_members", "_check_servers", "_change_users"):
        monkeypatch.setattr(delivery.Delivery, stage, lambda *_: None)

    def deliver(*flags):
        capsys.readouterr()
        status = run(["deliver", f"--dir={made}", "--yes", *flags])
        return status, dict(it.split(": ", 1) for it in capsys.readouterr().out.splitlines() if ": " in it)

    return deliver


def test_without_a_terminal_a_final_step_needs_yes(made, tmp_path, deliver, capsys):
    assert deliver()[0] == 0
    assert run(["setup", f"--dir={made}", "--remove=app"]) == 0
    installed = tmp_path / "root@10.0.0.1/etc/raftd/tls/client.crl"
    assert run(["deliver", f"--dir={made}"]) == 3
    assert "nothing was changed; confirm this plan in a terminal, or with --yes" in capsys.readouterr().err
    assert not serials(installed)
    assert deliver()[0] == 0
    assert serials(installed)


def revoke_newcomer(directory, name):
    assert run(["setup", f"--dir={directory}", f"--admin={name}"]) == 0
    serial = certificate(directory / name / "client.crt").serial_number
    assert run(["setup", f"--dir={directory}", f"--remove={name}"]) == 0
    return serial


def serials(path):
    return {it.serial_number for it in x509.load_pem_x509_crl(path.read_bytes())}


def restore(copy, directory):
    shutil.rmtree(directory)
    copy.rename(directory)


@pytest.mark.parametrize("name", ["app", "p1", "n2"])
@pytest.mark.slow
def test_two_machines_with_one_ssh_address_change_nothing(made, tmp_path, deliver, name):
    assert run(["setup", f"--dir={made}", f"--ssh={name}=root@10.0.0.1"]) == 0
    status, said = deliver()
    assert not list(tmp_path.glob("root@*/etc"))
    assert status == 3
    assert f"FAILED: it shares the SSH address root@10.0.0.1 with {name}" in said["n1"]
    assert "FAILED: it shares the SSH address root@10.0.0.1 with n1" in said[name]


@pytest.mark.parametrize("later", [[], ["dave"]])
@pytest.mark.slow
def test_an_older_directory_recovers_the_servers_revocations(made, tmp_path, deliver, later):
    copy = shutil.copytree(made, tmp_path / "copy")
    revoked = {revoke_newcomer(made, "carol")}
    assert deliver()[0] == 0
    restore(copy, made)
    revoked |= {revoke_newcomer(made, it) for it in later}
    status, said = deliver("--take-over")
    assert (status, "recovered its revocations" in said["n1"]) == (0, True)
    lists = [*tmp_path.glob("root@*/etc/raftd/tls/client.crl"), made / "authorities/client.crl"]
    assert [serials(it) for it in lists] == [revoked] * 5


@pytest.mark.slow
def test_an_older_directory_does_not_serve_a_revoked_machine(made, tmp_path, deliver):
    copy = shutil.copytree(made, tmp_path / "copy")
    assert run(["setup", f"--dir={made}", "--remove=p1"]) == deliver()[0] == 0
    restore(copy, made)
    for _ in range(2):
        status, said = deliver("--take-over")
        assert (status, [name for name in said if "FAILED" in said[name]]) == (3, ["p1"])
        assert "setup --remove p1" in said["p1"]
    assert run(["setup", f"--dir={made}", "--remove=p1"]) == deliver()[0] == 0


@pytest.mark.slow
def test_a_machine_that_is_served_by_hand_loses_no_revocation(made, tmp_path, deliver):
    copy, root = shutil.copytree(made, tmp_path / "copy"), tmp_path / "by-hand"
    installed = root / "etc/raftd/tls/client.crl"
    carol = revoke_newcomer(made, "carol")
    assert receiver.main(str(root), str(made / "n1")) == 0
    restore(copy, made)
    dave = revoke_newcomer(made, "dave")
    assert (receiver.main(str(root), str(made / "n1")), serials(installed)) == (1, {carol})
    with (made / "n1/client.crl").open("a") as file:
        file.write(installed.read_text())
    assert deliver()[0] == 0
    assert (receiver.main(str(root), str(made / "n1")), serials(installed)) == (0, {carol, dave})


@pytest.mark.parametrize(("name", "host"), [("n1", "10.0.0.1"), ("p1", "10.0.0.4")])
@pytest.mark.slow
def test_a_server_without_ssh_fails_while_it_has_another_list(made, deliver, monkeypatch, name, host):
    def version():
        listed = x509.load_pem_x509_crl((made / name / "client.crl").read_bytes())
        return version_of(listed, certificate(made / name / "client-ca.crt"))

    def line_with(reported):
        async def fetch_cluster_status(client):
            report, found = ServerReport(revocation_lists=[reported._asdict()]), ClusterStatus()
            report.table.members.add(id=1, name="n1")
            report.table.member_id = int(name == "n1")
            found.add(next(it for it in client.endpoints if host in it), [report])
            return found

        monkeypatch.setattr(delivery, "fetch_cluster_status", fetch_cluster_status)
        status, said = deliver()
        assert status == (3 if "FAILED" in said[name] else 0)
        return said[name]

    text = (made / "cluster.toml").read_text()
    (made / "cluster.toml").write_text(text.replace(f'"{host}"', f'{{ hosts = "{host}", ssh = "" }}'))
    before = version()
    revoke_newcomer(made, "carol")
    assert "FAILED: its revocation list is out of date" in line_with(before)
    assert "FAILED: it has revocations" in line_with(version()._replace(entries=2))
    assert "FAILED" not in line_with(version())


@pytest.mark.slow
def test_neither_a_dry_run_nor_an_older_copy_changes_a_machine(made, tmp_path, deliver):
    def installed():
        return {path: path.read_bytes() for path in tmp_path.glob("root@*/etc/**/*") if path.is_file()}

    copy = shutil.copytree(made, tmp_path / "copy")
    assert run(["setup", f"--dir={made}", "--proxy=p1=10.0.0.9"]) == 0
    assert (deliver("--dry-run")[0], installed()) == (0, {})
    assert deliver()[0] == 0
    before = installed()
    restore(copy, made)
    status, said = deliver()
    assert (status, installed()) == (3, before)
    assert "p1 is a proxy at 10.0.0.9 there, and a proxy at 10.0.0.4 here" in said["(cluster)"]


@pytest.mark.slow
@pytest.mark.parametrize("knows_people", [True, False])
def test_a_lost_directory_is_rebuilt_and_changes_no_machine(made, tmp_path, deliver, capsys, knows_people):
    setup = ["setup", f"--dir={made}"]
    carol = revoke_newcomer(made, "carol")
    assert run([*setup, "--renew-on=p1", "--admin=alice", "--lifetime=90d", "--nginx=3"]) == 0
    with (made / "p1/backup.env").open("a") as file:
        file.write("AWS_REGION=mine\n")
    assert deliver()[0] == 0
    description, alice = DescriptionFile(made).description(), certificate(made / "alice/client.crt")
    for name, text in renewal_files.files_to_renew(description, made, {}).items():
        is_older = name == renewal_files.REGISTER_FILE and not knows_people
        kept = json.dumps(json.loads(text) | {renewal_files.OTHER_HOLDERS: {}}) if is_older else text
        write_text(tmp_path / "root@10.0.0.4/etc/raftd/renewal" / name, kept)
    (release := tmp_path / "root@10.0.0.4/opt/raftd/releases/9.9.9-plain/bin").mkdir(parents=True)
    for file in (release / "python", release.parent / "complete"):
        file.touch()
    (release.parents[2] / "venv").symlink_to(release.parent)
    assert run([*setup, "--rebuild-from=root@10.0.0.4"]) == 3
    shutil.rmtree(made)
    assert run([*setup, "--rebuild-from=root@10.0.0.1"]) == 3
    assert "they are on p1" in capsys.readouterr().err
    assert run([*setup, "--rebuild-from=root@10.0.0.4"]) == 0
    said = capsys.readouterr().err
    assert ("certificates of alice" in said) != knows_people
    assert (made / software.PURE_FILE).exists()
    assert DescriptionFile(made).description() == description
    status, said = deliver("--new-cluster")  # these nodes have no data
    assert (status, set(said.values())) == (0, {"up to date"})
    assert run([*setup, "--remove=alice"]) == 0
    revoked = serials(made / "n1/client.crl")
    assert (carol in revoked, alice.serial_number in revoked) == (True, knows_people)


@pytest.mark.slow
def test_the_choice_not_to_compile_is_remembered(deliver, monkeypatch):
    chosen, plan = [], delivery.plan_delivery
    monkeypatch.setattr(
        delivery,
        "plan_delivery",
        lambda seen, options: chosen.append(options.software.is_pure) or plan(seen, options),
    )
    for flags in "--pure", "--no-pure --dry-run", "", "--no-pure", "":
        deliver(*flags.split())
    assert chosen == [True, False, True, False, False]


@pytest.mark.parametrize("fails", [True, False])
@pytest.mark.slow
def test_only_an_upgrade_that_succeeds_changes_that_choice(made, deliver, monkeypatch, fails):
    def check_servers(_):
        if fails:
            raise Blocked("no leader is responding")

    monkeypatch.setattr(delivery.Delivery, "_check_servers", check_servers)
    assert deliver("--upgrade", "--pure")[0] == 3 * fails
    assert ((made / software.PURE_FILE).exists(), (made / attempts.FILE).exists()) == (not fails, fails)


@pytest.mark.parametrize(
    ("flags", "counts"),
    [
        ("--upgrade --software /nowhere", True),
        ("--software {made} {made} --upgrade", True),
        ("--sofware {made} --upgrade", True),
        ("--upgrade --wait soon", True),
        ("--upgrade --enable-auth --without-auth", True),
        ("--upgrade --software {made}/cluster.toml", True),
        ("--upgrade --software /nowhere --dry-run", False),
        ("--upgrade --software {made}/cluster.toml --dry-run", False),
        ("--software /nowhere", False),
    ],
)
def test_an_upgrade_counts_as_attempted_however_early_it_fails(made, monkeypatch, flags, counts):
    monkeypatch.setenv("RAFTD_SSH", "false")
    assert run(["deliver", *flags.format(made=made).split(), f"--dir={made}"]) != 0
    assert attempts.changed_no_server(made, number=7) == counts


@pytest.mark.parametrize("flag", ["--replace=n1", "--new-cluster", "--enable-auth"])
def test_a_rollback_refuses_the_flags_of_other_changes(made, monkeypatch, capsys, flag):
    monkeypatch.setenv("RAFTD_SSH", "false")
    assert run(["deliver", "--rollback", flag, f"--dir={made}"]) != 0
    assert "--rollback changes only the release" in capsys.readouterr().err


@pytest.mark.parametrize("has_auth", [True, False])
@pytest.mark.slow
def test_a_new_directory_advises_authentication_only_where_it_is_off(
    made, deliver, monkeypatch, capsys, has_auth
):
    monkeypatch.setattr(delivery.Delivery, "apply", lambda self: self._folders.note_last_seen(seen))
    seen = LastSeen()._replace(requires_auth=has_auth)
    assert run(["deliver", f"--dir={made}"]) == 0
    assert ("--enable-auth" in capsys.readouterr().err) != has_auth


@pytest.mark.parametrize("was_off", [False, True])
@pytest.mark.slow
def test_a_backups_retention_outlasts_its_machine(made, deliver, monkeypatch, capsys, was_off):
    monkeypatch.setattr(LastSeen, "of_status", lambda _: LastSeen(False))
    with (made / "p1/backup.env").open("a") as file:
        file.write("BACKUP_FLAGS=--keep 30d\n")
    assert run(["setup", f"--dir={made}"]) == deliver()[0] == 0
    if was_off:
        assert run(["setup", f"--dir={made}", "--backup="]) == deliver()[0] == 0
    assert run(["setup", f"--dir={made}", "--remove=p1", "--backup=s3://bucket/one"]) == 0
    (made / "n1/backup.env").write_text("BACKUP_URL=s3://bucket/one\n")
    (made / "founded").touch()
    assert run(["setup", f"--dir={made}"]) == 0
    run(["deliver", f"--dir={made}", "--dry-run"])
    assert "change the backup's --keep from 30d to 3d" in "".join(capsys.readouterr())
