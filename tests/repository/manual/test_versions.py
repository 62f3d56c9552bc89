"""Each version of raftd that the manual names exists, and its commands use the current one."""

import re
from configparser import ConfigParser

import pytest

from docs.generators.console import DOCS
from tests.support.programs import RELEASES, unpack_release

ROOT = DOCS.parent
PAGES = [ROOT / "README.md", ROOT / "CHANGELOG.md", ROOT / "CONTRIBUTING.md", *sorted(DOCS.rglob("*.md"))]
VERSIONS_PAGE = DOCS / "reference/versions.md"
VERSION = r"(?<![\d.])0\.\d+\.\d+(?!\.?\d)"
"""Matches no part of an IP address. The other software that the manual names is past version 1."""
BUILT_FROM_THIS_CHECKOUT = rf"(?:raftd[-:_]|git tag v|\[version )({VERSION})"
"""An image, a chart, an archive, a package, a tag, or the status line of the README."""


def version_in(checkout):
    settings = ConfigParser()
    settings.read(checkout / "setup.cfg")
    return settings["metadata"]["version"]


def commits_by_version():
    return dict(re.findall(rf"(?m)^\| ({VERSION}) \| `(\w+)` \|", VERSIONS_PAGE.read_text()))


def by_page(pattern, pages):
    return {(page.name, version) for page in pages for version in re.findall(pattern, page.read_text())}


def test_each_version_in_the_manual_can_be_installed():
    known = {version_in(ROOT), *commits_by_version()}
    assert [(page, version) for page, version in by_page(VERSION, PAGES) if version not in known] == []


def test_images_and_packages_have_the_current_version():
    named = by_page(BUILT_FROM_THIS_CHECKOUT, set(PAGES) - {VERSIONS_PAGE})
    assert ("helm.md", version_in(ROOT)) in named
    assert [(page, version) for page, version in named if version != version_in(ROOT)] == []


def test_the_manual_and_the_changelog_list_the_commits_of_all_releases():
    commits = commits_by_version()
    assert tuple(reversed(commits.values())) == RELEASES
    changelog = (ROOT / "CHANGELOG.md").read_text()
    assert dict(re.findall(rf"\*\*({VERSION})\*\* \(`(\w+)`\)", changelog)).items() <= commits.items()


def test_the_example_checks_out_the_version_that_it_names():
    ((version, commit),) = re.findall(rf"raftd-({VERSION}) (\w+)", VERSIONS_PAGE.read_text())
    assert commits_by_version()[version] == commit


@pytest.mark.parametrize("commit", RELEASES)
def test_each_commit_has_the_version_that_the_manual_gives(commit, tmp_path):
    assert commits_by_version()[version_in(unpack_release(commit, tmp_path, ("setup.cfg",)))] == commit
