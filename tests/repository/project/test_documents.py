"""The manual and the pages beside the code name what the project has: folders, files, tests, other pages."""

import re
from pathlib import Path

import pytest

from raftd.serving.tls.method_roles import ALLOWED_ROLES
from raftd.shared.pb import auth_pb2, election_pb2, lock_pb2, rpc_pb2
from tests.support.markdown import anchors

ROOT = Path(__file__).parents[3]
PROGRAMS = ("proto", "clientctl", "proxyd", "raftd", "bench")
SOURCES = (*PROGRAMS, "deploy", "tests")
PAGES = sorted(
    [ROOT / f"{name}.md" for name in ("README", "CHANGELOG", "CONTRIBUTING", "SECURITY")]
    + [path for part in ("docs", *SOURCES) for path in (ROOT / part).rglob("*.md")]
)


def page(name):
    return (ROOT / "docs" / name).read_text()


def broken_links(path):
    def leads_somewhere(target, anchor):
        linked = path.parent / target if target else path
        return linked.exists() and (not anchor or anchor in anchors(linked))

    links = re.findall(r"\]\((?!https?:)(([^)#]*)#?([^)]*))\)", path.read_text())
    return [link for link, target, anchor in links if not leads_somewhere(target, anchor)]


@pytest.mark.parametrize("path", PAGES, ids=lambda path: str(path.relative_to(ROOT)))
def test_each_link_reaches_a_file_or_a_heading(path):
    assert not broken_links(path)


def test_a_broken_link_is_noticed(tmp_path):
    (tmp_path / "other.md").write_text("## `One`: two\n\n```bash\n# comment\n```\n")
    good, bad = ["#top", "other.md", "other.md#one-two"], ["#one-two", "gone.md", "other.md#comment"]
    (tmp_path / "page.md").write_text("# Top\n" + " ".join(f"[a\nlink]({link})" for link in good + bad))
    assert broken_links(tmp_path / "page.md") == bad


@pytest.mark.parametrize("path", PAGES, ids=lambda path: str(path.relative_to(ROOT)))
def test_files_that_are_named_exist(path):
    named = re.findall(r"`((?:proto|raftd|proxyd|clientctl|bench|deploy|tests)/[\w./-]+)`", path.read_text())
    assert not [name for name in named if not (ROOT / name).exists()]


def test_the_page_of_the_api_names_each_method():
    methods = {
        method.name
        for module in (rpc_pb2, auth_pb2, lock_pb2, election_pb2)
        for service in module.DESCRIPTOR.services_by_name.values()
        for method in service.methods
    }
    table, same = page("reference/etcd-api.md").split("These methods do not differ:")
    same = same.partition("\n## ")[0]
    rows = re.findall(r"^\| ([\w, ]+) \|", table, re.MULTILINE)
    assert set(re.findall(r"\w+", " ".join([*rows, same]))) - {"method"} == methods


def test_the_operators_certificate_may_take_a_backup():
    (role,) = re.findall(r"--(\w+) operator\b", (ROOT / "deploy/container/compose.yaml").read_text())
    assert role in ALLOWED_ROLES["/etcdserverpb.Maintenance/Snapshot"]
