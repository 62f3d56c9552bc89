"""The pages under docs/ name what the project has: folders, files, tests, other pages."""

import re
import textwrap
from pathlib import Path

import pytest

from raftd.shared.pb import auth_pb2, election_pb2, lock_pb2, rpc_pb2
from raftd.shared.tls.method_roles import ALLOWED_ROLES

ROOT = Path(__file__).parents[2]
PAGES = sorted([ROOT / "README.md", ROOT / "CHANGELOG.md", *(ROOT / "docs").rglob("*.md")])
PROGRAMS = ("proto", "clientctl", "proxyd", "raftd", "bench")
CODE_COLUMNS = 124
"""A longer line of code wraps on a screen of 1280 px (docs/theme/extra.css)."""


def page(name):
    return (ROOT / "docs" / name).read_text()


def anchors(path):
    prose = re.sub(r"(?ms)^```.*?^```$", "", path.read_text())  # a comment in a program is no heading
    headings = re.findall(r"^#+ (.+)$", prose, re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("path", PAGES, ids=lambda path: str(path.relative_to(ROOT)))
def test_links_lead_somewhere(path):
    for target, anchor in re.findall(r"\]\((?!https?:)([^)#]*)#?([^)]*)\)", path.read_text()):
        linked = (path.parent / target).resolve() if target else path
        assert linked.exists(), target
        assert not anchor or anchor in anchors(linked)


@pytest.mark.parametrize("path", PAGES, ids=lambda path: str(path.relative_to(ROOT)))
def test_lines_of_code_fit_the_site(path):
    text = path.read_text()
    fenced = re.findall(r"^ *```\w+\n(.+?)^ *```$", text, re.MULTILINE | re.DOTALL)
    indented = re.findall(r"\n\n((?:    .+\n)+)", text)
    lines = "".join(map(textwrap.dedent, [*fenced, *indented])).splitlines()
    assert not [line for line in lines if len(line) > CODE_COLUMNS]


def test_every_alert_links_to_a_section_of_the_runbook():
    _, *alerts = (ROOT / "deploy/prometheus/alerts.yml").read_text().split("- alert: ")
    assert alerts
    for alert in alerts:
        (anchor,) = re.findall(r"runbook_url: \S+/docs/runbook.md#(\S+)", alert)
        assert anchor in anchors(ROOT / "docs/runbook.md")


@pytest.mark.parametrize("path", PAGES, ids=lambda path: str(path.relative_to(ROOT)))
def test_files_that_are_named_exist(path):
    named = re.findall(r"`((?:proto|raftd|proxyd|clientctl|bench|deploy|tests)/[\w./-]+)`", path.read_text())
    assert not [name for name in named if not (ROOT / name).exists()]


def test_every_package_states_its_subject():
    """The architecture page names only the top directories, and leaves the others to their docstrings."""
    packages = [path for program in PROGRAMS for path in (ROOT / program).rglob("__init__.py")]
    assert packages
    assert not [path for path in packages if not path.read_text().startswith('"""')]


def test_the_hazards_page_explains_every_number_that_is_cited():
    shown = dict(re.findall(r"^\| (\d+) \| .+ \| `(.+)` \|$", page("design/hazards.md"), re.MULTILINE))
    cited = {}
    for program in (*PROGRAMS, "tests"):
        for path in (ROOT / program).rglob("*.py"):
            for numbers in re.findall(
                r"hazards? ((?:\d+(?:, | and |[-–])?)+)", path.read_text(), re.IGNORECASE
            ):
                for first, last in re.findall(r"(\d+)(?:[-–](\d+))?", numbers):
                    for number in range(int(first), int(last or first) + 1):
                        cited.setdefault(str(number), set()).add(path)
    assert set(shown) == set(cited)
    assert not [number for number, test in shown.items() if ROOT / test not in cited[number]]


def test_the_page_of_the_api_names_each_method():
    methods = {
        method.name
        for module in (rpc_pb2, auth_pb2, lock_pb2, election_pb2)
        for service in module.DESCRIPTOR.services_by_name.values()
        for method in service.methods
    }
    table, same = page("reference/etcd-api.md").split("## Limits")[0].split("These methods do not differ:")
    rows = re.findall(r"^\| ([\w, ]+) \|", table, re.MULTILINE)
    assert set(re.findall(r"\w+", " ".join([*rows, same]))) - {"method"} == methods


def test_the_operators_certificate_may_take_a_backup():
    (role,) = re.findall(r"--(\w+) operator\b", (ROOT / "deploy/container/compose.yaml").read_text())
    assert role in ALLOWED_ROLES["/etcdserverpb.Maintenance/Snapshot"]
