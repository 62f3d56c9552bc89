"""All programs read durations and sizes alike, and accept the defaults that they print."""

import dataclasses
import re

import click
import pytest

from bench.main import main as bench
from clientctl.cli.options import Quantity
from clientctl.cli.root import root as clientctl
from docs.generators.reference import FOLDER
from proxyd.options import ProxyConfiguration
from raftd.options import NodeConfiguration
from raftd.shared.settings.configuration import Answered, load
from raftd.shared.settings.configuration_files import ConfigurationError
from raftd.shared.settings.units import format_duration, format_size, parse_duration, parse_size

DURATIONS_S = {
    "300ms": 0.3,
    "1.1s": 1.1,
    ".5s": 0.5,
    "1h30m": 5400,
    "1h 30m": 5400,
    "250us": 0.00025,
    "7d": 604_800,
    "2w": 1_209_600,
    " 3 days ": 259_200,
    "5 min": 300,
}


@pytest.mark.parametrize(("text", "seconds"), DURATIONS_S.items())
def test_durations(text, seconds):
    assert parse_duration(text) == parse_duration(format_duration(seconds)) == seconds


@pytest.mark.parametrize("text", ["", "5", "s", "-1s", "1M", "1h30", "1y", "nan", "9" * 400 + "s"])
def test_invalid_durations(text):
    with pytest.raises(ValueError, match=r"^a duration such as"):
        parse_duration(text)


def test_sizes():
    sizes = {"7": 7, "7B": 7, "2kB": 2000, "2 KB": 2000, ".5MiB": 1 << 19, "8Gi": 8 << 30, "8g": 8 * 10**9}
    assert {text: parse_size(text) for text in sizes} == sizes
    assert parse_size(format_size(1250)) == 1300


@pytest.mark.parametrize("text", ["", "GB", "1.5", "-1GB", "8iB", "8 gigs", "9" * 400 + "kB"])
def test_invalid_sizes(text):
    with pytest.raises(ValueError, match=r"^a size such as"):
        parse_size(text)


def node(*arguments, **environ):
    return load(NodeConfiguration, "raftd", "", "", arguments, environ)


@pytest.mark.parametrize(
    ("flag", "field", "texts", "value"),
    [
        ("election-timeout", "election_timeout_ms", ("1100", "1.1s"), 1100),
        ("heartbeat-interval", "heartbeat_interval_ms", ("20", "20ms"), 20),
        ("quota-backend-bytes", "quota_backend_bytes", ("8589934592", "8GiB"), 8 << 30),
        ("quota-backend-bytes", "quota_backend_bytes", ("-1", "0"), 0),
        ("max-request-bytes", "max_request_bytes", ("1048576", "1MiB"), 1 << 20),
        ("corrupt-check-time", "corrupt_check_s", ("24h", "1d"), 86_400),
    ],
)
def test_a_node_takes_units_from_every_source(tmp_path, flag, field, texts, value):
    for text in texts:
        (file := tmp_path / "raftd.toml").write_text(f'{flag} = "{text}"')
        variable = {f"ETCD_{flag.upper().replace('-', '_')}": text}
        found = node(f"--{flag}={text}"), node(**variable), node(f"--config-file={file}")
        assert [getattr(it, field) for it in found] == [value] * 3


@pytest.mark.parametrize("text", ["168", "168h", "7d", "1w"])
def test_a_retention_of_a_week(text):
    policy = node(f"--auto-compaction-retention={text}").retention
    assert [policy.target(now_s, 5) for now_s in (0, 604_799, 604_800)] == [0, 0, 5]


@pytest.mark.parametrize(
    ("argument", "advice"),
    [
        ("--corrupt-check-time=5000000000", "a duration such as"),
        ("--quota-backend-bytes=lots", "a size such as"),
        ("--max-request-bytes=-1", "at least 0"),
        ("--election-timeout=1m", "a duration from 1ms to 50s"),
    ],
)
def test_a_node_says_what_to_write(argument, advice):
    with pytest.raises(ConfigurationError, match=f"must be {advice}"):
        node(argument)


@pytest.mark.parametrize(("program", "kind"), [("raftd", NodeConfiguration), ("proxyd", ProxyConfiguration)])
def test_daemons_accept_their_printed_defaults(program, kind):
    with pytest.raises(Answered) as answer:
        load(kind, program, "", "", ["--help"], {})
    in_help = re.findall(r"\[default:\s+(\S+);\s+[A-Z]+_(\w+)\]", str(answer.value))
    page = (FOLDER / f"{program}.md").read_text()
    printed = [(name.lower().replace("_", "-"), text) for text, name in in_help]
    in_reference = re.findall(r"^\| `--([\w-]+)[^`]*` \| `(.+?)` \|", page, re.MULTILINE)
    fields = {it.metadata.get("flag"): it for it in dataclasses.fields(kind)}
    assert ("warning-unary-request-duration", "300ms") in set(printed) & set(in_reference)
    for flag, text in printed + in_reference:
        assert fields[flag].metadata["parse"](text) == fields[flag].default, flag


def parameters(command, path=""):
    """Yield each parameter of a command and its subcommands, with its name, such as "put --ttl"."""
    context = click.Context(command)
    yield from ((f"{path}{it.opts[-1]}", it, context) for it in command.params)
    for name in command.list_commands(context) if isinstance(command, click.Group) else ():
        yield from parameters(command.get_command(context, name), f"{path}{name} ")


@pytest.mark.parametrize("program", [clientctl, bench])
def test_commands_accept_their_printed_defaults(program):
    checked = 0
    for name, it, context in parameters(program):
        if isinstance(it, click.Option) and not it.is_flag:
            texts = re.findall(r"(?:; default |\[|, quick )(\d[\w.]*\w|\d)", it.help or "")
            if it.show_default:
                texts += map(str, it.default) if it.multiple else [str(it.default)]
            for text in texts:
                assert it.process_value(context, [text] if it.multiple else text) is not None, name
                checked += 1
    assert checked > 10


@pytest.mark.parametrize("program", [clientctl, bench])
def test_no_duration_or_size_is_a_plain_number(program):
    for name, it, _ in parameters(program):
        if re.search(r"((?<!no-)ttl|time(out)?|interval|seconds|warmup|days|round-trip|size|bytes)$", name):
            assert isinstance(it.type, Quantity) or it.callback, name


def converted(program, name, text):
    (value,) = (
        it.process_value(context, text) for found, it, context in parameters(program) if found == name
    )
    return value


@pytest.mark.parametrize(
    ("program", "name", "values"),
    [
        (clientctl, "put --ttl", {"60": 60, "1h": 3600, "1500ms": 2, "1.5": 2}),
        (clientctl, "lock --ttl", {"2m": 120}),
        (clientctl, "lease grant ttl", {"-1": -1, str((1 << 63) - 1): (1 << 63) - 1, "1d": 86_400}),
        (clientctl, "certs issue --days", {"0.5": 0.5, "1e-3": 0.001, "12h": 0.5}),
        (clientctl, "backup run --interval", {"2": 2, "1d": 86_400, "100ms": 0.1}),
        (bench, "put --duration", {"2": 2, "2m": 120}),
        (bench, "put --value-size", {"100": 100, "4KiB": 4096}),
        (bench, "cluster --round-trip", {"20": 20, "0.1s": 100}),
    ],
)
def test_bare_numbers_keep_their_unit(program, name, values):
    assert {text: converted(program, name, text) for text in values} == values


@pytest.mark.parametrize(
    ("program", "name", "text", "advice"),
    [
        (clientctl, "put --ttl", "soon", "'soon' is not a duration such as"),
        (clientctl, "backup run --keep", "7", "'7' is not a duration such as"),
        (bench, "put --timeout", "2h", "2h: 7200.0 is not in the range 0<x<=3600 s"),
        (bench, "put --value-size", "big", "'big' is not a size such as"),
    ],
)
def test_a_command_says_what_to_write(program, name, text, advice):
    with pytest.raises(click.BadParameter, match=advice):
        converted(program, name, text)
