"""Generates the reference pages of flags, commands, metrics and the Python API: `make reference`."""

import ast
import dataclasses
import re
from pathlib import Path

import click

from bench.main import main as bench
from clientctl.cli.options import Quantity
from clientctl.cli.root import root as clientctl
from clientctl.tools.machines.raftd_python.nginx import example_configuration
from docs.generators.markup import table, text
from docs.generators.python_api import python_page
from proxyd.main import ABOUT as ABOUT_PROXYD
from proxyd.options import ProxyConfiguration
from raftd.main import ABOUT as ABOUT_RAFTD
from raftd.options import NodeConfiguration
from raftd.shared.settings import configuration

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / "docs" / "reference"
NOTICE = "<!-- Generated from the code by `make reference`. -->"
UNITS = (
    "A DURATION is written like `300ms`, `90s`, `1h30m`, `7d` or `2w`, and a SIZE like `4096` (bytes),\n"
    "`500MB` or `8GiB`."
)

SIMILAR_COMMANDS = dict.fromkeys(("raftd-bench get", "raftd-bench mixed", "raftd-bench watch"), "put")
"""These commands have most flags of the named sibling, so their sections show only what differs."""
RELATED_COMMANDS = {
    **{f"raftd-bench {it}": "put" for it in ("failover", "kubernetes", "measure")},
    **{f"clientctl certs {it}": "init" for it in ("export", "extend", "issue", "renew", "revoke", "show")},
    **{f"clientctl backup {it}": "restore" for it in ("list", "verify")},
    **{f"clientctl {it}": "get" for it in ("del", "history", "undelete", "watch")},
    "clientctl role revoke-permission": "grant-permission",
    "clientctl restore": "deliver",
    "clientctl teardown": "deliver",
    "clientctl check datascale": "perf",
}
"""These commands have some flags of the named sibling, so their sections only name those."""
REPEATED_CHARACTERS_MAX = 80

METRIC_TYPES = {
    **dict.fromkeys(("gauge", "gauges", "GaugeMetricFamily"), "gauge"),
    **dict.fromkeys(("counter", "counters", "CounterMetricFamily"), "counter"),
    **dict.fromkeys(("histogram", "histograms"), "histogram"),
}
METRIC_SOURCES = {
    "Nodes": "raftd/monitoring",
    "Proxies": "proxyd",
    "Nodes and proxies": "raftd/serving",
    "Continuous backup": "clientctl",
}


def daemon_row(field):
    about, default = field.metadata, field.default
    value = "" if about["parse"] is configuration.boolean else f" {about['metavar']}"
    shown = "required" if default is dataclasses.MISSING else ""
    if not (shown or default in (None, (), "")):
        shown = f"`{configuration._value_text(default)}`"
    return [f"`--{about['flag']}{value}`", shown, text(about["help"])]


def daemon_rows(fields, options):
    """Yield a row for each flag. The proxy's page links to the long explanations that the node's page has."""
    of_node = configuration.grouped_options(NodeConfiguration) if options is ProxyConfiguration else {}
    headings = {tuple(daemon_row(it)): heading for heading, its in of_node.items() for it in its}
    for flag, default, meaning in map(daemon_row, fields):
        heading = headings.get((flag, default, meaning))
        if heading and len(meaning) > REPEATED_CHARACTERS_MAX:
            yield [flag, default, f"As for [raftd](raftd.md#{heading.lower().replace(' ', '-')})."]
        else:
            yield [flag, default, meaning]


def daemon_page(program, about_program, options, further_statuses=""):
    sections = []
    for heading, fields in configuration.grouped_options(options).items():
        sections += [f"## {heading}", table(["flag", "default", "meaning"], daemon_rows(fields, options))]
    return [
        f"# {program}",
        text(about_program),
        f"Each flag is also an environment variable (`{program.upper()}_LOG_LEVEL`) and a key in the TOML\n"
        "file (`log-level`). A flag takes precedence over a variable, and a variable over the file.",
        UNITS,
        f"Exit status: 0 stopped, 1 failure, 2 usage or configuration{further_statuses}.",
        *sections,
    ]


def command_sections(command, path, parent=None):
    context = click.Context(command, parent, info_name=path[-1])
    is_group = isinstance(command, click.Group)
    yield f"{'#' * min(len(path), 3)} {' '.join(path)}"
    if arguments := [it for it in command.params if isinstance(it, click.Argument)]:
        yield "    " + " ".join([*path, *map(argument_of, arguments)])
    yield text(command.help)
    if parent is None:
        yield f"{UNITS} A bare number is seconds, unless the flag names another unit."
    yield from flag_sections(command, path, parent)
    for name in command.list_commands(context) if is_group else ():
        if not (subcommand := command.get_command(context, name)).hidden:
            yield from command_sections(subcommand, [*path, name], context)


def flag_sections(command, path, parent):
    name, rows = " ".join(path), option_rows(command)
    sibling = SIMILAR_COMMANDS.get(name) or RELATED_COMMANDS.get(name)
    theirs = option_rows(parent.command.get_command(parent, sibling)) if sibling else []
    own = [row for row in rows if row not in theirs]
    if sibling:
        link = f"[`{sibling}`](#{'-'.join([*path[:-1], sibling])})"
        if name in SIMILAR_COMMANDS:
            lacking = " and ".join(flag for flag, _ in theirs if flag not in dict(rows))
            sentence = f"It has the flags of {link}" + (f", except {lacking}" if lacking else "")
            yield sentence + (", and these:" if own else ".")
        else:
            shared = re.findall(r"--[\w-]+", " ".join(row[0] for row in rows if row in theirs))
            yield f"See {link} for {listing(shared, 'and')}."
    if own:
        yield table(["flag", "meaning"], own)


def listing(names, conjunction):
    *others, last = (f"`{it}`" for it in names)
    return f"{', '.join(others)} {conjunction} {last}" if others else last


def argument_of(argument):
    name = argument.metavar or argument.name.upper() + "…" * (argument.nargs < 0)
    return name if argument.required or argument.metavar else f"[{name}]"


def option_rows(command):
    return [option_row(it) for it in command.params if isinstance(it, click.Option) and not it.hidden]


def default_text(option):
    if isinstance(option.default, list | tuple):
        return ", ".join(map(str, option.default))
    if option.secondary_opts:
        return f"`{(option.opts if option.default else option.secondary_opts)[0]}`"
    return str(option.default).removesuffix(".0") if isinstance(option.default, float) else option.default


def option_row(option):
    value = option.metavar or "|".join(map(str, getattr(option.type, "choices", ()))) or "VALUE"
    value = option.type.name.upper() if isinstance(option.type, Quantity) else value
    value = "N" if value == "VALUE" and option.type.name.startswith("integer") else value
    about = text(option.help)
    if "|" in value:
        value, about = "VALUE", f"{about} One of {listing(value.split('|'), 'or')}."
    spellings = ", ".join(option.opts + option.secondary_opts) + ("" if option.is_flag else f" {value}")
    default = f" Default: {default_text(option)}." if option.show_default is True else ""
    return [f"`{spellings}`", about + default]


def metrics_in(path):
    """Yield a row for each metric that a module builds. A help text may be in a variable."""
    nodes = sorted(
        (it for it in ast.walk(ast.parse(path.read_text())) if isinstance(it, ast.Assign | ast.Call)),
        key=lambda node: node.lineno,
    )
    variables = {}

    def value_of(node):
        if isinstance(node, ast.List):
            return [part for it in node.elts for part in as_list(value_of(it))]
        if isinstance(node, ast.Starred):
            return value_of(node.value)
        return variables.get(node.id) if isinstance(node, ast.Name) else getattr(node, "value", None)

    for node in nodes:
        if isinstance(node, ast.Assign):
            variables[ast.unparse(node.targets[0])] = value_of(node.value)
        elif (kind := METRIC_TYPES.get(function := ast.unparse(node.func))) and isinstance(
            node.args[0], ast.Constant
        ):
            name = node.args[0].value
            labels = [value_of(it.value) for it in node.keywords if it.arg == "labels"]
            labels += [value_of(node.args[2])] if function in ("gauges", "counters", "histograms") else []
            if kind == "counter" and not name.endswith("_total"):
                name += "_total"
            yield [
                f"`{name}`",
                kind,
                ", ".join(as_list(labels[0])) if labels else "",
                text(value_of(node.args[1])),
            ]


def as_list(value):
    return value if isinstance(value, list) else [value]


def metrics_page():
    yield "# Metrics"
    yield (
        "`/metrics` serves these in Prometheus' format ([monitoring](../guides/operate.md#monitor)). A\n"
        "metric has etcd's name if it means the same. `process_…` and `python_…` are Prometheus' own."
    )
    for title, folder in METRIC_SOURCES.items():
        paths = [it for it in (ROOT / folder).rglob("*.py") if "prometheus_client" in it.read_text()]
        yield f"## {title}"
        yield table(
            ["metric", "type", "labels", "meaning"], sorted(row for it in paths for row in metrics_in(it))
        )


def pages():
    """Return the content of each generated page, by file name."""
    parts = {
        "raftd.md": daemon_page("raftd", ABOUT_RAFTD, NodeConfiguration, ", 3 data refused, 4 storage error"),
        "proxyd.md": daemon_page("proxyd", ABOUT_PROXYD, ProxyConfiguration),
        "clientctl.md": command_sections(clientctl, ["clientctl"]),
        "bench.md": command_sections(bench, ["raftd-bench"]),
        "metrics.md": metrics_page(),
        "python.md": python_page(),
    }
    return {name: "\n\n".join([NOTICE, *filter(None, its)]) + "\n" for name, its in parts.items()}


if __name__ == "__main__":
    for name, content in pages().items():
        (FOLDER / name).write_text(content)
    (ROOT / "deploy/nginx/passthrough.conf").write_text(example_configuration())
