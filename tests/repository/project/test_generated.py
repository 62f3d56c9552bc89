"""The committed protobuf code matches what the compiler generates from the `.proto` files."""

import re
import subprocess
from importlib import import_module
from pathlib import Path

import pytest

from tests.support.waiting import BOUND_S

ROOT = Path(__file__).parents[3]


@pytest.fixture(scope="module")
def generated(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """What `make proto` writes, in an empty directory."""
    directory = tmp_path_factory.mktemp("generated")
    subprocess.run(
        ["make", "proto", f"GENERATED={directory}", f"STUBS={directory}"],
        cwd=ROOT,
        check=True,
        timeout=BOUND_S,
    )
    return directory


@pytest.mark.slow
def test_generated_code_is_fresh(generated: Path) -> None:
    made = {path.name: path.read_text() for path in generated.iterdir()}
    paths = [*ROOT.glob("raftd/shared/pb/*_pb2.py*"), *ROOT.glob("proto/*_pb2_grpc.py*")]
    committed = {path.name: path.read_text() for path in paths}
    assert sorted(made) == sorted(committed)
    stale = [name for name, text in made.items() if text != committed[name]]
    assert stale == [], "run `make proto`"


def test_the_stubs_import_paths_lead_to_the_same_modules() -> None:
    names = [path.stem for path in (ROOT / "proto").glob("*_pb2.py")]
    assert {"kv_pb2", "rpc_pb2", "lock_pb2", "election_pb2", "auth_pb2"} <= set(names)
    for name in names:
        assert import_module(f"proto.{name}") is import_module(f"raftd.shared.pb.{name}")


@pytest.mark.parametrize("path", sorted(ROOT.glob("raftd/shared/pb/*_pb2.py")), ids=lambda path: path.stem)
def test_no_dependency_is_imported_only_for_its_side_effect(path: Path) -> None:
    """With lazy imports (Python 3.15), a module is loaded only when its name is used."""
    before_its_own = path.read_text().partition("AddSerializedFile")[0]
    for name in re.findall(r" as (proto_dot_\w+)", before_its_own):
        assert f"\n{name}.DESCRIPTOR" in before_its_own
