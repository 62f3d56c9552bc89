"""Resuming a run and finding changes, in a small repository with real git and make."""

import os
import subprocess
from pathlib import Path

import pytest

from tests.harness.tiers.changes import changed_paths
from tests.harness.tiers.runner import run

MAKEFILE = """
good: ; @echo $@ >>build/log
bad: ; @echo $@ >>build/log; test -e build/cured
editing: ; @echo $@ >>build/log; echo more >>source
"""


@pytest.fixture(autouse=True)
def repository(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    # In a hook of git, these would lead to the project's own repository.
    for name in [name for name in os.environ if name.startswith("GIT_")]:
        monkeypatch.delenv(name)
    Path("build").mkdir()
    for name, text in {"Makefile": MAKEFILE, ".gitignore": "build", "source": "", "other": "text"}.items():
        Path(name).write_text(text)
    subprocess.run("git init -q && git add .", shell=True, check=True)


def resume(*targets):
    """Return whether all have passed, and those that were run."""
    Path("build/log").write_text("")
    has_passed = run({target: [target] for target in targets}, Path("build/passed"))
    return has_passed, Path("build/log").read_text().split()


def test_only_the_steps_that_have_not_passed_are_repeated():
    assert resume("bad", "good") == (False, ["bad", "good"])
    assert resume("bad", "good") == (False, ["bad"])
    Path("build/cured").touch()
    assert resume("bad", "good") == (True, ["bad"])
    assert resume("bad", "good") == (True, [])


@pytest.mark.parametrize("change", ["echo x >source", "touch new", "rm source", "chmod +x source"])
def test_a_pass_does_not_count_for_other_code(change):
    resume("good")
    subprocess.run(change, shell=True, check=True)
    assert resume("good") == (True, ["good"])


def test_a_pass_of_some_tests_does_not_count_for_all(monkeypatch):
    monkeypatch.setenv("ARGS", "-k lease")
    resume("good")
    monkeypatch.delenv("ARGS")
    assert resume("good") == (True, ["good"])


def test_a_pass_does_not_count_if_the_code_changed_meanwhile():
    resume("editing")
    Path("source").write_text("")
    assert resume("editing") == (True, ["editing"])


def test_edited_new_and_moved_files_are_changes():
    tree = subprocess.check_output(["git", "write-tree"], text=True).strip()
    subprocess.run("echo x >source; touch 'né w' build/ignored; git mv other moved", shell=True, check=True)
    assert sorted(changed_paths(tree)) == ["moved", "né w", "other", "source"]
    with pytest.raises(SystemExit, match="nowhere"):
        changed_paths("nowhere")
