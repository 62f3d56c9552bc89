"""Every page and section of the manual that a message, an alert, a sample file or a comment names exists."""

import ast
import re

import pytest

from docs.generators.console import DOCS
from tests.support.markdown import anchors, headings

ROOT = DOCS.parent
SHIPPED = ("proto", "clientctl", "proxyd", "raftd", "bench", "deploy")
TEXT_SUFFIXES = (
    *(".py", ".sh", ".toml", ".yaml", ".yml", ".conf", ".service", ".timer"),
    *(".txt", ".mk", ".json", ".html", ".js", ".tpl", ".proto"),
)
PATH = r"\bdocs/([\w/-]+\.md)(?:#([\w-]+))?"
SECTION = r'"([^"\n]+)" in the (runbook|[\w-]+ guide|[\w-]+ reference)'
TITLE = r'the guide "([^"\n]+)"'


def texts(parts):
    paths = (path for part in parts for path in (ROOT / part).rglob("*") if path.suffix in TEXT_SUFFIXES)
    return {path: path.read_text() for path in paths if path.is_file()}


def messages():
    """Return the programs' string literals, including those that the source splits over several lines."""
    sources = (text for path, text in texts(SHIPPED).items() if path.suffix == ".py")
    trees = (ast.parse(text) for text in sources if re.search("runbook|guide|reference", text))
    constants = (node.value for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Constant))
    return "\n".join(value for value in constants if isinstance(value, str))


def page_called(name):
    """Return the page that a message calls "runbook", "restore guide" or "security reference"."""
    subject, _, kind = name.partition(" ")
    return DOCS / {"": "", "guide": "guides", "reference": "reference"}[kind] / f"{subject}.md"


def broken_paths(text):
    def resolves(page, anchor):
        return (DOCS / page).exists() and (not anchor or anchor in anchors(DOCS / page))

    return [link for link in set(re.findall(PATH, text)) if not resolves(*link)]


def broken_sections(text):
    def resolves(words, name):
        page = page_called(name)
        return page.exists() and any(words in heading for heading in headings(page))

    return [link for link in set(re.findall(SECTION, text)) if not resolves(*link)]


def test_every_path_leads_to_a_page_and_its_anchor():
    sources = texts((*SHIPPED, "tests"))
    text = "\n".join(sources.values())
    assert any(anchor for _, anchor in re.findall(PATH, text))
    assert not broken_paths(text)


def test_every_section_and_guide_that_a_message_names_exists():
    text = messages()
    assert len(set(re.findall(SECTION, text))) > 5
    assert not broken_sections(text)
    titles = {headings(page)[0] for page in (DOCS / "guides").glob("*.md")}
    assert set(re.findall(TITLE, text)) <= titles


def test_every_alert_links_to_a_section_of_the_runbook():
    _, *alerts = (ROOT / "deploy/prometheus/alerts.yml").read_text().split("- alert: ")
    assert alerts
    assert not [alert for alert in alerts if not re.search(r"runbook_url: \S+/docs/runbook\.md#\S", alert)]


@pytest.mark.parametrize("link", ["gone.md", "runbook.md#gone"])
def test_a_broken_path_is_noticed(link):
    assert broken_paths(f"file:///opt/raftd/venv/share/raftd/docs/{link}")


@pytest.mark.parametrize("name", ["runbook", "restore guide", "missing guide", "security reference"])
def test_a_missing_section_is_noticed(name):
    assert broken_sections(f'see "No such section" in the {name}')
