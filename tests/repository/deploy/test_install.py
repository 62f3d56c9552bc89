"""The pinned packages, the units, and an installation below a directory."""

import configparser
import importlib.metadata
import os
import platform
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.repository.deploy.stack import DEPLOY
from tests.support.small_release import DAMAGES, small_release
from tests.support.waiting import BOUND_S

INSTALL = str(DEPLOY / "install.sh")
SETTINGS = configparser.ConfigParser()
SETTINGS.read(DEPLOY.parent / "setup.cfg")


def pinned() -> dict[str, str]:
    """Pinned versions by package name; each must have a hash."""
    found: dict[str, str] = {}
    for block in re.split(r"\n(?=\S)", (DEPLOY / "requirements.txt").read_text()):
        if block.startswith("#"):
            continue
        assert "--hash=sha256:" in block, block
        match = re.match(r"([\w.-]+)==([\w.]+)", block)
        assert match, block
        found[canonicalize_name(match[1])] = match[2]
    return found


def wanted(lines: list[str]) -> list[Requirement]:
    """The requirements that apply to this Python and machine."""
    requirements = [Requirement(line) for line in lines if line and not line.startswith("#")]
    return [it for it in requirements if it.marker is None or it.marker.evaluate({"extra": ""})]


def test_the_pinned_list_fits_setup_cfg_and_is_whole() -> None:
    """`make requirements` writes the list."""
    there = pinned()
    left = wanted(SETTINGS["options"]["install_requires"].splitlines())
    seen = set()
    while left:
        requirement = left.pop()
        name = canonicalize_name(requirement.name)
        assert name in there, f"{requirement} is not in deploy/requirements.txt: make requirements"
        assert requirement.specifier.contains(there[name], prereleases=True), f"{requirement}: {there[name]}"
        if name not in seen:
            seen.add(name)
            # The requirements of another version than the pinned one are irrelevant.
            if importlib.metadata.version(name) == there[name]:
                left += wanted(importlib.metadata.requires(name) or [])
    assert len(seen) > len(SETTINGS["options"]["install_requires"].split("\n")) - 1


@pytest.mark.needs("systemd-analyze")
@pytest.mark.parametrize(
    "unit",
    ["raftd@.service", "raftd-backup.service", "raftd-renewal.service", "proxyd.service", "proxyd@.service"],
)
def test_the_sandbox_is_tight(unit: str) -> None:
    argv = [
        "systemd-analyze",
        "security",
        "--offline=true",
        "--no-pager",
        "--threshold=20",
        str(DEPLOY / unit),
    ]
    done = subprocess.run(argv, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_two_units_of_the_proxy_differ_only_for_nginx() -> None:
    one, template = (
        (DEPLOY / f"{name}.service").read_text().splitlines()[1:] for name in ("proxyd", "proxyd@")
    )
    named = {
        "raftd proxy %i": "raftd proxy",
        "proxyd-%i.toml": "proxyd.toml",
        "WatchdogSec=10s": "WatchdogSec=30s",
    }
    for ours, theirs in named.items():
        template = [line.replace(ours, theirs) for line in template]
    own = ("#", "RuntimeDirectory", "ConditionPathExists")
    assert [line for line in template if not line.startswith(own)] == [
        line for line in one if not line.startswith(own)
    ]


def run(*arguments: str) -> str:
    # With this PYTHONPATH pip would find raftd installed already.
    environ = {**os.environ, "PYTHONPATH": str(DEPLOY.parent)}
    done = subprocess.run([INSTALL, *arguments], env=environ, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


PATHS = """
import sys, encodings, json, multiprocessing.spawn as spawn
print(sys.base_prefix, json.__file__, *encodings.__path__, *(it for it in sys.path if "/opt/raftd/" in it))
if sys.prefix == sys.base_prefix:
    print(spawn.get_executable().decode())
"""
CREATORS = {
    "venv": "{python} -m venv --without-pip {env}",
    "venv with the library": "{python} -m venv --without-pip --system-site-packages {env}",
    "virtualenv": f"{sys.executable} -m virtualenv --no-seed --app-data {{env}}.cache -p {{python}} {{env}}",
}


@pytest.fixture(scope="module")
def python(tmp_path_factory) -> Path:
    root = tmp_path_factory.mktemp("root")
    run("--root", str(root), "--pure")
    return root / "opt/raftd/venv/bin/python"


def check_that_it_keeps_its_release(python: Path, **variables: str) -> None:
    printed = subprocess.check_output([python, "-P", "-c", PATHS], text=True, env=variables)
    assert [path for path in printed.split() if "/releases/" not in path] == [], "an upgrade changes these"


@pytest.mark.processes
@pytest.mark.xdist_group("release")
@pytest.mark.parametrize("creator", CREATORS)
def test_a_virtual_environment_outlives_its_first_release(python: Path, tmp_path: Path, creator) -> None:
    def create() -> None:
        subprocess.run(CREATORS[creator].format(python=python, env=tmp_path / "env").split(), check=True)

    create()
    link = python.parents[1]
    following = link.resolve().rename(f"{link.resolve()}0")
    link.unlink()
    link.symlink_to(f"releases/{following.name}")
    check_that_it_keeps_its_release(tmp_path / "env/bin/python")
    shutil.rmtree(tmp_path / "env")
    create()
    (site,) = tmp_path.glob("env/lib/python3.*/site-packages")
    (site / "sitecustomize.py").write_text("print('its own')")
    assert subprocess.check_output([tmp_path / "env/bin/python", "-c", ""], text=True) == "its own\n"


@pytest.mark.processes
@pytest.mark.xdist_group("release")
def test_a_program_keeps_its_release_beside_another_sitecustomize(python: Path, tmp_path: Path) -> None:
    check_that_it_keeps_its_release(python)
    (tmp_path / "sitecustomize.py").touch()
    check_that_it_keeps_its_release(python, PYTHONPATH=str(tmp_path))


@pytest.mark.processes
@pytest.mark.xdist_group("release")
def test_pip_leaves_the_servers_libraries_alone(python: Path) -> None:
    pip = (sys.executable, "-m", "pip", "--python", python, "uninstall", "--yes", "lmdb")
    done = subprocess.run(pip, capture_output=True, text=True, check=False)
    assert (done.returncode, "--system-site-packages" in done.stderr) == (1, True), done


@pytest.mark.processes
def test_installing_twice_and_removing_beneath_a_directory(tmp_path: Path) -> None:
    """Packages come from the registry. Nothing outside of the directory changes, and root is not needed."""
    root = tmp_path / "root"
    first = run("--root", str(root), "--pure")
    assert "is installed" in first
    (release,) = os.listdir(root / "opt/raftd/releases")
    program = root / "opt/raftd/venv/bin/raftd"
    pins = dict(
        re.findall(r"(?m)^(\w+)-([\d.]+)-", (DEPLOY / f"release/python-{platform.machine()}.txt").read_text())
    )
    assert subprocess.check_output([program, "--version"], text=True).splitlines() == [
        f"raftd {SETTINGS['metadata']['version']}",
        f"Python {pins['python']}, OpenSSL {pins['openssl']}",
    ]
    assert "Version 3, 29 June 2007" in (root / "opt/raftd/venv/copyright").read_text(), "for libgcc"
    (root / "etc/raftd/n1.toml").write_text("# mine")
    made_at = program.stat().st_mtime_ns
    (root / "mnt").mkdir()
    (root / "etc/raftd/backup.env").write_text("BACKUP_URL=/mnt/backup\n")
    run("--root", str(root), "--pure")
    assert (root / "etc/raftd/backup.env").stat().st_mode & 0o077 == 0
    drop_in = (root / "etc/systemd/system/raftd-backup.service.d/directory.conf").read_text().splitlines()
    assert {'ReadWritePaths="/mnt/backup"', 'RequiresMountsFor="/mnt/backup"'} < set(drop_in)
    assert os.listdir(root / "opt/raftd/releases") == [release]
    assert program.stat().st_mtime_ns == made_at
    assert (root / "etc/systemd/system/raftd@.service").exists()
    run("--root", str(root), "--uninstall")
    assert not (root / "opt/raftd").exists()
    assert (root / "etc/raftd/n1.toml").read_text() == "# mine"
    run("--root", str(root), "--uninstall", "--purge")
    assert not (root / "etc/raftd").exists()


def test_an_old_release_stays_while_a_program_runs_it_through_the_link(tmp_path):
    def install(number):
        (archive := tmp_path / "raftd.tar.gz").write_bytes(small_release(name=f"9.9.{number}-small"))
        run("--root", str(root), "--release", str(archive))
        return sorted(name[4] for name in os.listdir(root / "opt/raftd/releases"))

    root = tmp_path / "root"
    install(1)
    program = shutil.copy(shutil.which("cat"), root / "opt/raftd/venv/bin")
    with subprocess.Popen([program], stdin=subprocess.PIPE):
        install(2)
        assert install(3) == ["1", "2", "3"]
    assert install(4) == ["3", "4"]


UNFIT = {
    **{name: (damage(small_release()), "cannot unpack") for name, damage in DAMAGES.items()},
    "no archive": (b"<html>", "is not a release archive"),
    "another processor": (small_release("riscv64"), "is for riscv64"),
    "another C library": (small_release(python="echo 'GLIBC_2.28 not found' >&2; exit 1"), "GLIBC_2.28"),
}


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("has_release", [True, False])
@pytest.mark.parametrize("fault", UNFIT)
def test_an_unfit_archive_changes_nothing(tmp_path, fault, has_release):
    def files():
        return {
            it: it.is_file() and it.read_bytes() for top in ("opt", "etc") for it in (root / top).rglob("*")
        }

    root, archive, (content, words) = tmp_path / "root", tmp_path / "raftd.tar.gz", UNFIT[fault]
    if has_release:
        archive.write_bytes(small_release(name="9.9.8-earlier"))
        run("--root", str(root), "--release", str(archive))
    before = files()
    archive.write_bytes(content)
    argv = [INSTALL, "--root", root, "--release", archive]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=BOUND_S, check=False)
    (line,) = done.stderr.splitlines()
    assert (done.returncode, words in line, files()) == (1, True, before), line


@pytest.mark.sample(first=1)
@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["--bogus"], "unknown option --bogus; see install.sh --help"),
        (["--release"], "--release needs a value"),
        (["--purge"], "--purge needs --uninstall"),
        (["raftd.tar.gz"], "unexpected argument raftd.tar.gz; pass an archive with --release"),
        (["--release", "x", "--pure"], "--release does not build anything"),
        (["--root", "ROOT", "--release", "/nonexistent"], "the archive /nonexistent does not exist"),
    ],
)
def test_wrong_usage_is_one_line(arguments: list[str], words: str, tmp_path: Path) -> None:
    argv = [INSTALL, *(it.replace("ROOT", str(tmp_path)) for it in arguments)]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=BOUND_S, check=False)
    assert done.returncode in (1, 2)
    (line,) = done.stderr.splitlines()
    assert line.startswith(f"install.sh: {words}")
