"""No code looks into our own sentences, except the module that knows those of earlier releases."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
SEARCHES = {
    *(
        "startswith",
        "endswith",
        "removeprefix",
        "removesuffix",
        "partition",
        "rpartition",
        "split",
        "replace",
    ),
    *("find", "index", "compile", "match", "fullmatch", "search", "findall", "finditer", "sub"),
}
READERS = {
    "raftd/shared/errors.py": "etcd",
    "clientctl/errors.py": "gRPC for Go",
    "bench/generator/grpcio_channel.py": "grpcio",
    "clientctl/connection/watch_stream.py": "etcd",
    "clientctl/cli/command.py": "the names of commands",
    "clientctl/cli/keys/bulk/json_stream.py": "msgspec",
    "clientctl/cli/target.py": "the names of commands",
    "clientctl/tools/users/passwords.py": "etcd",
    "clientctl/tools/remedies.py": "the names of commands",
    "clientctl/cli/output/etcdctl_messages.py": "click",
    "clientctl/tools/machines/apply/building.py": "the builder, to show its progress",
    "clientctl/tools/machines/ssh/command.py": "ssh",
    "clientctl/tools/machines/ssh/logins.py": "ssh",
    "clientctl/tools/machines/system_python/inspection.py": "etcd",
    "clientctl/tools/machines/system_python/installer.py": "apt and dnf; install.sh, to show its progress",
    "clientctl/tools/machines/system_python/journal.py": "Python",
    "clientctl/tools/machines/system_python/renewer.py": "a command in authorized_keys",
    "bench/results/plots_compare.py": "the names of rows in stored results",
}
"""The modules that must search for words, and where those words come from."""


def is_sentence(node, constants):
    """True for a literal of several words, and for a name that stands for one."""
    if isinstance(node, ast.Constant):
        return isinstance(node.value, str) and bool(re.search("[a-z]{2}:? [a-z]{2}|^[a-z]+: $", node.value))
    if isinstance(node, ast.Tuple | ast.JoinedStr):
        return any(is_sentence(part, constants) for part in ast.iter_child_nodes(node))
    name = getattr(node, "id", "") or getattr(node, "attr", "")
    return name.endswith(("_TEXT", "_TEXTS")) or name in constants


def is_message(node):
    return bool(
        re.fullmatch(
            r"[\w.]+\.(text|message|problem|remedy)|str\((error|refus\w+|fail\w+)\)", ast.unparse(node)
        )
    )


def readings(source):
    """Yield the expressions that search for a sentence, or within a message."""
    tree, constants = ast.parse(source), set()
    for node in tree.body:
        if isinstance(node, ast.Assign | ast.AnnAssign) and is_sentence(node.value, ()):
            constants.add(ast.unparse(node.targets[0] if isinstance(node, ast.Assign) else node.target))
    for node in ast.walk(tree):
        if isinstance(node, ast.Compare):
            sought = [node.left, *node.comparators]
            searched = node.comparators if isinstance(node.ops[0], ast.In | ast.NotIn) else []
        elif isinstance(node, ast.Call) and getattr(node.func, "attr", "") in SEARCHES and node.args:
            sought, searched = node.args[:1], [node.func.value, *node.args]
        else:
            continue
        if any(is_sentence(part, constants) for part in sought) or any(map(is_message, searched)):
            yield ast.unparse(node)


def test_only_the_listed_modules_read_sentences():
    found = {
        path.relative_to(ROOT).as_posix(): expressions
        for package in ("raftd", "proxyd", "clientctl", "bench")
        for path in (ROOT / package).rglob("*.py")
        if (expressions := list(readings(path.read_text())))
    }
    assert {module: expressions for module, expressions in found.items() if module not in READERS} == {}
    assert found.keys() == READERS.keys()


@pytest.mark.parametrize(
    "source",
    [
        "why.endswith('reply gone')",
        "why == NO_ANSWER_TEXT",
        "GONE = 'was removed'\nGONE in why",
        "re.compile('node .+ is waiting')",
        "pattern.match(failed.text)",
        "word in str(error)",
    ],
)
def test_each_way_of_reading_is_found(source):
    assert list(readings(source))
