"""Rules that hold for every command. These tests walk the table of commands, so they cover a new one too."""

import inspect

import click
import pytest

from clientctl.cli import command as commands
from clientctl.cli.maintenance.member import find_member
from clientctl.cli.queue import GROUP
from clientctl.cli.root import root
from clientctl.cli.target import Target, decide_target, target_of
from clientctl.requests import delete_request
from raftd.shared.pb.rpc_pb2 import Member, MemberListResponse


def walk(group=root, path=()):
    context = click.Context(group)
    for name in group.list_commands(context):
        found = group.get_command(context, name)
        if isinstance(found, click.Group):
            yield from walk(found, (*path, name))
        else:
            yield " ".join((*path, name)), found


COMMANDS = {name: found for name, found in walk() if name not in ("etcdctl", "help", "migrate")}
VALUES = {"kind": "read", "shell": "bash", "members": "a=http://127.0.0.1:1", "destination": "127.0.0.1:1"}
ONLY_READ = {"get", "watch", "history", "user may"}
TAKE_RANGES = {name for name, found in COMMANDS.items() if "range_end" in [it.name for it in found.params]}


def line(name, *, without=()):
    """Return the command with the arguments that it needs."""
    needed = [it for it in COMMANDS[name].params if it.required and it.name not in without]
    flags = [f"{it.opts[0]}=http://127.0.0.1:1" for it in needed if isinstance(it, click.Option)]
    return [
        *name.split(),
        *(VALUES.get(it.name, "2") for it in needed if isinstance(it, click.Argument)),
        *flags,
    ]


class Reached(BaseException):
    """The command would have run."""


@pytest.fixture
def refusal(clientctl, monkeypatch, tmp_path):
    """Return the usage error for a line, or "" if its command would run."""

    def stop(context, formats):
        decide_target(context, formats)
        raise Reached

    def run(*arguments):
        try:
            assert clientctl(*arguments) in ((2, b""), (128, b""))
        except Reached:
            return ""
        return clientctl.stderr

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(commands, "decide_target", stop)
    return run


def test_no_flag_becomes_the_value_of_another(refusal):
    for name, found in COMMANDS.items():
        options = [it for it in found.params if isinstance(it, click.Option)]
        for option in options:
            if not option.is_flag and "--nginx" not in option.opts:
                for follower in (options[-2].opts[0], "--timeout=1s", "-wjson"):
                    assert "needs a value, but" in refusal(*line(name), option.opts[0], follower), name
    assert "needs a value, but --debug" in refusal("--password", "--debug", "get", "k")
    assert "needs a value, but" in refusal("etcdctl", "import", "file", "--prefix", "--dry-run")
    assert not refusal("import", "file", "--prefix=--dry-run")
    assert not refusal("setup", "--nginx", "--node", "n1=host")
    assert not refusal("etcdctl", "get", "k", "--password", "--prefix")


def test_an_empty_prefix_or_directory_is_refused(refusal):
    for name, found in COMMANDS.items():
        for option in found.params:
            if option.opts[0] in ("--prefix", "--dest-prefix", "--dir") and not option.is_flag:
                assert option.opts[0] in refusal(*line(name), option.opts[0], ""), name


@pytest.mark.parametrize("name", sorted(TAKE_RANGES - ONLY_READ))
@pytest.mark.parametrize(
    ("keys", "advice"),
    [
        (["", "--prefix"], "--all"),
        (["", "--from-key"], "--all"),
        (["", "z", "--range"], "--all"),
        (["--prefix"], "missing argument KEY"),
        (["a", "z"], "--range"),
        (["a", "--all"], "--all cannot be used with"),
    ],
)
def test_an_empty_or_surplus_key_selects_no_more_keys(clientctl, name, keys, advice):
    assert clientctl(*line(name), *keys) == (2, b"")
    assert advice in clientctl.stderr


@pytest.mark.parametrize(
    ("arguments", "stdin", "status"),
    [
        (["txn"], b'\ndel "" --prefix\n\n\n', 2),
        (["txn"], b"\ndel --all\n\n\n", 0),
        (["del", "--all"], b"", 0),
        (["etcdctl", "del", "", "--prefix"], b"", 0),
        (["etcdctl", "txn"], b'\ndel "" --from-key\n\n\n', 0),
    ],
)
def test_all_keys_are_deleted_only_on_request(clientctl, arguments, stdin, status):
    clientctl("put", "k", "v")
    assert clientctl(*arguments, stdin=stdin)[0] == status
    assert clientctl("get", "", "--prefix")[1] == (b"k\nv\n" if status else b"")


def test_the_library_follows_the_same_rule():
    for keys in ({"prefix": True}, {"from_key": True}):
        with pytest.raises(ValueError, match="all_keys=True"):
            delete_request("", **keys)
    with pytest.raises(ValueError, match="cannot be used with"):
        delete_request("a", all_keys=True)
    with pytest.raises(TypeError):
        delete_request("a", "z")
    assert delete_request(all_keys=True) == delete_request(b"\0", range_end=b"\0")


@pytest.mark.parametrize("rest", [["--ttl", "30d"], ["--debug"], ["-h"], ["--", "file"], ["x", "--ttl=3"]])
def test_lock_takes_no_flag_from_its_command(refusal, rest):
    assert "lock NAME -- COMMAND" in refusal("lock", "job", "purge", *rest)
    assert not refusal("lock", "job", "--ttl", "5", "--", "purge", *rest)


@pytest.mark.parametrize(
    "arguments",
    [["root:"], ["root", "--new-user-password="], ["a", "--no-password", "--new-user-password=x"]],
)
def test_no_user_gets_an_empty_password(clientctl, arguments):
    assert clientctl("user", "add", *arguments, stdin=b"x\nx\n") == (2, b"")


def test_an_empty_name_is_not_that_of_a_member_which_has_not_started():
    with pytest.raises(click.UsageError, match="there is no member"):
        find_member(MemberListResponse(members=[Member(ID=1)]), "")


def calls_servers(found):
    """Judge by the command's source, so that the table is not compared with itself."""
    function = inspect.unwrap(found.callback)
    source = inspect.getsource(function)
    return "settings" in source.partition("-> int:")[2] and "run_in_directory" not in source


def test_a_command_that_calls_no_endpoint_refuses_the_flags_for_one(refusal):
    for name, found in COMMANDS.items():
        is_for_servers = target_of(name) is Target.SERVERS
        assert calls_servers(found) or not is_for_servers, f"{name} is missing in the table of targets"
        for flag in (
            "--endpoints=127.0.0.1:1",
            "--user=a:b",
            "--cacert=file",
            "--plaintext-networks=private",
        ):
            for arguments in ([flag, *line(name)], [*line(name), flag]):
                said = refusal(*arguments)
                assert not said if is_for_servers else f"{flag.partition('=')[0]} has no effect" in said, name
        if target_of(name) is Target.ARGUMENTS:
            assert refusal("--dir=certs", *line(name)), name


@pytest.mark.parametrize("name", ["deliver", "restore", "teardown"])
def test_machines_are_not_changed_while_another_cluster_is_named(refusal, monkeypatch, name):
    assert not refusal(name)
    assert "--endpoints has no effect" in refusal("etcdctl", "--endpoints=127.0.0.1:1", name)
    assert "--endpoints has no effect" in refusal(name, "--dir=certs", "--endpoints=127.0.0.1:1")
    assert "--timeout has no effect" in refusal(name, "--timeout=1m")
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", "127.0.0.1:1")
    assert "give --dir" in refusal(name)
    assert not refusal(name, "--dir=certs")
    assert not refusal("--dir=certs", name)


@pytest.mark.parametrize(
    "arguments", [["export", "a", "-wjson"], ["user", "list", "--hex"], ["get", "k", "--password=x"]]
)
def test_other_flags_without_effect_are_refused(refusal, arguments):
    assert "has no effect" in refusal(*arguments)


def test_a_new_command_refuses_every_output_format(refusal, monkeypatch):
    monkeypatch.setattr(GROUP, "commands", {})
    commands.subcommand(GROUP, "new")(lambda settings: 0)
    commands.subcommand(GROUP, "newer", formats=["json"])(lambda settings: 0)
    for write_out in ("simple", "json", "table", "fields", "protobuf"):
        assert bool(refusal("queue", "new", "-w", write_out)) == (write_out != "simple")
        assert bool(refusal("queue", "newer", "-w", write_out)) == (write_out not in ("simple", "json"))
    monkeypatch.setenv("CLIENTCTL_WRITE_OUT", "json")
    assert not refusal("queue", "new")


@pytest.mark.parametrize("word", ["lo", "loc"])
def test_a_longer_name_makes_no_abbreviation_ambiguous(refusal, word):
    assert not refusal(word, "name", "--ttl=5")


def test_etcdctl_still_ignores_flags(refusal):
    assert not refusal("etcdctl", "--endpoints=127.0.0.1:1", "snapshot", "status", "file")
    assert not refusal("etcdctl", "-wjson", "defrag")


def test_beside_a_delivered_cluster_nothing_is_guessed(clientctl, refusal, tmp_path, monkeypatch):
    backup = "/var/lib/raftd-backup"
    with monkeypatch.context() as patch:
        patch.setattr(commands, "decide_target", decide_target)
        machines = ("--node=n1=127.0.0.11", "--proxy=p1=127.0.0.10")
        assert clientctl("setup", *machines, f"--backup={backup}")[0] == 0
    (tmp_path / "certs/founded").touch()
    for arguments, advice in (
        (["snapshot", "save", "file"], "give --dir certs"),
        (["--dir=certs", "backup", "list", backup], "is on p1"),
        (["--dir=certs", "backup", "verify", f"{backup}/"], "is on p1"),
        (["--dir=certs", "undelete", "k", "--from", backup], "is on p1"),
        (["--dir=certs", "doctor", "--endpoints=127.0.0.1:1"], "--endpoints has no effect"),
    ):
        assert advice in refusal(*arguments)
