"""Enforces the structure that docs/design/architecture.md describes: layers and import rules."""

import ast
import re
import sys
from collections.abc import Iterable, Iterator
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

from raftd.shared.pb import auth_pb2, election_pb2, lock_pb2, rpc_pb2

ROOT = Path(__file__).parents[3]
PROGRAMS = ("proto", "raftd", "proxyd", "clientctl", "bench")

# One worker parses the sources once.
pytestmark = pytest.mark.xdist_group("architecture")

SHARED, SERVING = "raftd.shared", "raftd.serving"
MAY_IMPORT = {
    SHARED: {SHARED},
    SERVING: {SHARED, SERVING},
    "proto": {SHARED},
    "raftd": {"raftd"},
    "clientctl": {SHARED, "clientctl"},
    "proxyd": {SHARED, SERVING, "clientctl", "proxyd"},
    "bench": {SHARED, "clientctl", "bench"},
}

# Inside raftd, from the inside out: a layer imports itself and what it names, nothing else of raftd.
RAFTD_MAY_IMPORT = {
    "raftd.core": set[str](),
    "raftd.kv": {SHARED, "raftd.core"},
    # The map that it offers to the state machine, and its plain values, are defined where they are used.
    "raftd.store": {SHARED, "raftd.core", "raftd.kv.schema.tables"},
}

# The layers above those, from the bottom up: none imports a later one.
UPPER_LAYERS = (
    "peers",
    "node",
    "watch",
    "snapshots",
    "duties",
    "services",
    "monitoring",
    "lifecycle",
    "main",
)
# The folders of raftd.shared, from the bottom up: none imports a later one, so no two import each other.
SHARED_LAYERS = (
    *("pb", "encoding", "bolt", "etcd", "settings", "tasks", "tls"),
    *("http2", "transport", "discovery", "session"),
)
SERVING_LAYERS = ("tls", "transport", "usage", "admission", "frontend", "gateway", "process")
# The arguments, the connection, the library, the operator's tools and the command.
CLIENTCTL_LAYERS = (
    ("arguments", "files", "config", "errors", "requests", "tls"),
    ("handles",),
    ("connection", "user", "watch"),
    (
        *("client", "keys", "leases", "history", "undelete", "folders", "mirror"),
        *("recipes", "lock", "semaphore", "election", "job_queue", "cache", "schedule", "registration"),
        *("threads", "sync", "aio", "etcd3"),
    ),
    ("tools",),
    ("cli", "main", "__main__"),
)
MACHINES = "clientctl.tools.machines"
# From the bottom up: what runs on a machine, the way there, the steps of a delivery, and the commands.
MACHINES_LAYERS = (
    *("errors", "machine", "source", "system_python", "raftd_python", "ssh"),
    *("describe", "observe", "plan", "apply", "verify"),
    *("delivery", "restore", "teardown", "rebuilding", "renewal"),
)
# From the bottom up.
BENCH_LAYERS = (
    *("__init__", "config", "model", "statistics", "tables", "signals", "flags"),
    *("clusters", "generator", "server_options", "comparison", "lone_call"),
    *("trials", "live", "results", "queue_rates", "commands", "main", "__main__"),
)

# Modules that the deterministic state machine and the pure core must not import.
CORE_BANNED = {
    *("asyncio", "datetime", "io", "logging", "os", "pathlib", "secrets", "selectors", "signal", "socket"),
    *("ssl", "subprocess", "sys", "threading", "time", "uuid"),
}
KV_BANNED = {"random", "time", "datetime", "os", "secrets", "uuid", "trio", "lmdb", "threading", "asyncio"}

WALL_CLOCKS = {"time", "time_ns", "gmtime", "localtime", "ctime", "strftime", "clock_gettime"}

# grpcio is the stock client of the tests and of the benchmark.
OTHER_LOOPS = {"asyncio", "uvloop", "grpc"}
HTTP2 = "raftd.shared.http2"


def sources() -> list[Path]:
    return [
        path
        for program in PROGRAMS
        for path in sorted((ROOT / program).rglob("*.py"))
        if not path.name.endswith(("_pb2.py", "_pb2_grpc.py"))
    ]


def module_name(path: Path) -> str:
    parts = path.relative_to(ROOT).with_suffix("").parts
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


@cache
def tree(path: Path) -> ast.Module:
    return ast.parse(path.read_text(), str(path))


@cache
def nodes(path: Path) -> list[ast.AST]:
    return list(ast.walk(tree(path)))


def imports(path: Path) -> Iterator[str]:
    """Every imported module; for `from a import b` both a and a.b, since b may be a module."""
    for node in nodes(path):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.module is not None
            assert node.level == 0, f"{path}: relative import"
            yield node.module
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def within(name: str, packages: set[str]) -> bool:
    return any(name == package or name.startswith(f"{package}.") for package in packages)


def python_modules(package: str = "") -> list[tuple[str, Path]]:
    """Name and path of each module of ours, or of those within `package`; generated code is left out."""
    named = [(module_name(path), path) for path in sources()]
    return [(name, path) for name, path in named if not package or within(name, {package})]


def beneath(nodes: Iterable[ast.AST]) -> Iterator[ast.AST]:
    for node in nodes:
        yield from ast.walk(node)


def attributes_of(name: str, node: ast.AST) -> Iterator[str]:
    """Yield the names that are taken from the module `name` beneath `node`; functions with a parameter of
    that name excepted."""
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        arguments = (*node.args.posonlyargs, *node.args.args, *node.args.kwonlyargs)
        if name in {argument.arg for argument in arguments}:
            return
    if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id == name:
        yield node.attr
    for child in ast.iter_child_nodes(node):
        yield from attributes_of(name, child)


def test_imports_point_one_way() -> None:
    """raftd.shared ← clientctl, raftd.serving ← proxyd. What tests of other projects use has client and
    server."""
    for module, path in python_modules():
        allowed = next(allowed for package, allowed in MAY_IMPORT.items() if within(module, {package}))
        if module in ("clientctl.cli.backup.backup", "clientctl.tools.backup.uploader.status"):
            allowed = allowed | {f"{SERVING}.process"}  # the uploader serves metrics
        if within(module, {"raftd.testing"}):
            allowed = allowed | {"clientctl"}
        if module in ("clientctl.etcd3.etcdrpc", "bench.generator.grpcio_channel"):
            allowed = allowed | {"proto"}  # grpcio's stubs
        ours = {name for name in imports(path) if within(name, set(PROGRAMS))}
        assert not {name for name in ours if not within(name, allowed)}, module


def test_layers_of_raftd_point_inwards() -> None:
    """core ← kv, store ← `UPPER_LAYERS`."""
    for layer, inner in RAFTD_MAY_IMPORT.items():
        for module, path in python_modules(layer):
            outer = {name for name in imports(path) if within(name, {"raftd"})}
            assert not {name for name in outer if not within(name, {layer, *inner})}, module
    for position, layer in enumerate(UPPER_LAYERS):
        above = {f"raftd.{name}" for name in UPPER_LAYERS[position + 1 :]}
        for module, path in python_modules(f"raftd.{layer}"):
            assert not [name for name in imports(path) if within(name, above)], module


@pytest.mark.parametrize(("package", "layers"), [(SHARED, SHARED_LAYERS), (SERVING, SERVING_LAYERS)])
def test_the_shared_code_has_layers(package, layers):
    root = ROOT / package.replace(".", "/")
    folders = {path.parent.name for path in root.glob("*/__init__.py")}
    assert folders == set(layers)
    for module, path in python_modules(package):
        folder = path.relative_to(root).parts[0]
        position = layers.index(folder) if folder in folders else 0  # the root's modules use messages
        above = {f"{package}.{name}" for name in layers[position + 1 :]}
        assert not [name for name in imports(path) if within(name, above)], module


def test_the_transport_knows_no_method_of_etcd():
    methods = {
        method.name
        for module in (rpc_pb2, auth_pb2, lock_pb2, election_pb2)
        for service in module.DESCRIPTOR.services_by_name.values()
        for method in service.methods
    }
    for module, path in (*python_modules(f"{SHARED}.transport"), *python_modules(f"{SERVING}.transport")):
        assert not {node.value for node in nodes(path) if isinstance(node, ast.Constant)} & methods, module


def test_clientctl_has_layers():
    """None imports a later one. Every module and folder at the root belongs to one."""
    parts = {path.stem for path in (ROOT / "clientctl").iterdir() if path.suffix == ".py"}
    parts |= {path.parent.name for path in (ROOT / "clientctl").glob("*/__init__.py")}
    assert parts - {"__init__"} == {part for layer in CLIENTCTL_LAYERS for part in layer}
    for position, layer in enumerate(CLIENTCTL_LAYERS):
        above = {f"clientctl.{part}" for later in CLIENTCTL_LAYERS[position + 1 :] for part in later}
        for part in layer:
            for module, path in python_modules(f"clientctl.{part}"):
                assert not [name for name in imports(path) if within(name, above)], module


def test_the_code_for_machines_has_layers():
    """None imports a later one, and every module belongs to one."""
    layers = [f"{MACHINES}.{layer}" for layer in MACHINES_LAYERS]
    assert [module for module, _ in python_modules(MACHINES) if not within(module, set(layers))] == [MACHINES]
    for position, layer in enumerate(layers):
        for module, path in python_modules(layer):
            assert not [name for name in imports(path) if within(name, set(layers[position + 1 :]))], module


def test_planning_reaches_no_machine():
    for module, path in python_modules(f"{MACHINES}.plan"):
        banned = {f"{MACHINES}.ssh.logins", f"{MACHINES}.ssh.connection", "trio", *CORE_BANNED}
        assert not [name for name in imports(path) if within(name, banned)], module


def test_bench_has_layers():
    for module, path in python_modules("bench"):
        part = path.relative_to(ROOT / "bench").parts[0].removesuffix(".py")
        below = BENCH_LAYERS[: BENCH_LAYERS.index(part)]
        used = {name.split(".")[1] for name in imports(path) if name.startswith("bench.")}
        assert used <= {part, *below}, module


def test_the_proxy_uses_only_the_public_modules_of_the_library():
    folders = {f"clientctl.{path.parent.name}" for path in (ROOT / "clientctl").glob("*/__init__.py")}
    for module, path in python_modules("proxyd"):
        assert not [name for name in imports(path) if within(name, folders)], module


def test_no_files_import_each_other():
    """Imports inside functions and for type checkers count too."""
    modules = dict(python_modules())
    graph = {
        module: {name for name in imports(path) if name in modules and not within(module, {name})}
        for module, path in modules.items()
    }
    TopologicalSorter(graph).prepare()  # raises CycleError, which lists the files


def test_the_core_is_pure() -> None:
    """No clock, no randomness of its own, no I/O, no Trio, no logging: time and randomness are handed in."""
    for module, path in python_modules("raftd.core"):
        for name in {name.split(".")[0] for name in imports(path)} - {"raftd"}:
            assert name in sys.stdlib_module_names, (module, name)
            assert name not in CORE_BANNED, (module, name)
        # `random.Random` is the type of the generator that is handed in, often under the module's name.
        drawn = set(attributes_of("random", tree(path)))
        assert drawn <= {"Random"}, (module, drawn)


def test_only_certificates_know_the_time_of_day() -> None:
    """A clock may jump, on one machine or on all. Everything else measures by clocks that cannot (hazard
    83). The audit log and the times of revisions only write the time down, an automatic bump takes it for a
    revision, and a request to force a cluster has the time of its file."""
    exempt = {
        "raftd.shared.tls",
        "raftd.serving.tls",
        "raftd.serving.usage.audit_log",
        "raftd.backup.revision_bump",
    }
    exempt |= {"raftd.monitoring.revision_times", "raftd.lifecycle.force_new_cluster"}
    for program in ("raftd", "proxyd"):
        for module, path in python_modules(program):
            if not within(module, exempt):
                assert "datetime" not in imports(path), module
                assert not set(attributes_of("time", tree(path))) & WALL_CLOCKS, module


def test_the_state_machine_is_deterministic() -> None:
    """Every node computes the same result from the same log (hazard 33)."""
    for module, path in python_modules("raftd.kv"):
        assert not [name for name in imports(path) if name.split(".")[0] in KV_BANNED], module


def test_trio_is_the_only_loop() -> None:
    """Nothing else touches its state (hazard 81). The client for asyncio works on a thread of Trio's."""
    for module, path in python_modules():
        if module in ("clientctl.aio", "bench.generator.grpcio_channel"):
            continue
        assert not [name for name in imports(path) if within(name, OTHER_LOOPS)], module


def test_http2_could_be_a_package_of_its_own() -> None:
    """Its core has no I/O, and knows nothing of what is built on it."""
    for module, path in python_modules(HTTP2):
        for name in imports(path):
            is_known = within(name, {HTTP2, "raftd.shared.errors", "hpack"}) or name == SHARED
            is_pure = name.split(".")[0] in sys.stdlib_module_names and name.split(".")[0] not in CORE_BANNED
            assert is_known or is_pure, (module, name)


def test_threads_share_no_packer():
    """A garbage collection inside a packer lets other threads in, which would write into the same buffer."""
    for module, path in python_modules():
        if module != "raftd.shared.encoding.msgpack_packer":
            assert "msgpack.Packer(" not in path.read_text(), module


def test_no_exception_is_swallowed_unseen() -> None:
    """Neither a bare except nor one that does nothing without saying why (hazard 85)."""
    for module, path in python_modules():
        lines = path.read_text().splitlines()
        for node in nodes(path):
            if isinstance(node, ast.ExceptHandler):
                assert node.type is not None, f"{module} line {node.lineno}: bare except"
                if len(node.body) == 1 and isinstance(node.body[0], ast.Pass):
                    around = "\n".join(lines[node.lineno - 2 : node.body[0].lineno])
                    assert "#" in around, f"{module} line {node.lineno}: does nothing and says not why"


def test_only_its_own_package_reaches_into_the_raft_of_a_node() -> None:
    """All others ask `Node`."""
    assert not [
        f"{module} line {node.lineno}"
        for module, path in python_modules()
        for node in nodes(path)
        if isinstance(node, ast.Attribute) and node.attr == "raft" and not within(module, {"raftd.node"})
    ]


def test_the_methods_that_the_page_names_exist() -> None:
    pages = (ROOT / "docs/design/architecture.md").read_text() + (ROOT / "raftd/README.md").read_text()
    named = set(re.findall(r"`([A-Z]\w+)\.(\w+)`", pages))
    classes = [node for _, path in python_modules() for node in nodes(path) if isinstance(node, ast.ClassDef)]
    defined = {
        (node.name, part.attr if isinstance(part, ast.Attribute) else part.name)
        for node in classes
        for part in ast.walk(node)
        if isinstance(part, ast.FunctionDef | ast.AsyncFunctionDef)
        or (isinstance(part, ast.Attribute) and isinstance(part.ctx, ast.Store))
    }
    assert named
    assert not named - defined
