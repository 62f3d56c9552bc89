"""The site as `make docs` builds it, in a real browser."""

import functools
import json
import re
import subprocess
import threading
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest

from docs.generators.console import DOCS, sections
from tests.support.browser import a_browser
from tests.support.waiting import BOUND_S

pytestmark = pytest.mark.processes

PAGES = sorted(str(it.relative_to(DOCS)) for it in DOCS.rglob("*.md"))


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """The directory of the site. The build fails on any warning, such as a broken link."""
    folder = tmp_path_factory.mktemp("docs")
    argv = ["make", "docs", f"DOCS_VENV={folder}/venv", f"SITE={folder}/site"]
    done = subprocess.run(argv, cwd=DOCS.parent, capture_output=True, text=True, timeout=BOUND_S)
    assert done.returncode == 0, done.stderr
    return folder / "site"


@pytest.fixture(scope="module")
def origin(site):
    handler = functools.partial(SimpleHTTPRequestHandler, directory=site)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever).start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()


def path_of(page):
    return page.removesuffix("index.md").replace(".md", "/")


async def visit(browser, url):
    await browser.call("Page.navigate", url=url)
    await browser.until_true(f"location.href === {json.dumps(url)} && document.readyState === 'complete'")


@pytest.mark.parametrize("page", PAGES)
def test_every_fenced_block_is_shown_as_a_block(site, page):
    html = (site / path_of(page) / "index.html").read_text()
    fences = re.findall(r"^ *```\w", (DOCS / page).read_text(), re.MULTILINE)
    assert html.count('<div class="highlight">') >= len(fences)
    assert not re.findall(r"<code>(?:console|python|bash|toml|yaml)$|```", html, re.MULTILINE)


def test_the_site_has_the_changelog_and_the_readmes_links(site):
    assert (site / "changelog/index.html").exists()
    assert 'href="guides/migrate/"' in (site / "index.html").read_text()


def test_the_search_index_has_the_text_of_commands(site):
    assert "force-new-cluster" in (site / "search/search_index.json").read_text()


@pytest.mark.needs("chromium")
async def test_no_page_loads_anything_from_other_sites(origin, tmp_path):
    foreign = f"""[...document.querySelectorAll('[src], link[href]')]
        .map((it) => it.src || it.href).filter((it) => !it.startsWith('{origin}'))"""
    async with a_browser(tmp_path, "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1") as browser:
        await browser.open(origin)
        await browser.call("Log.enable")
        for page in PAGES:
            await visit(browser, origin + path_of(page))
            assert await browser.evaluate(foreign) == [], page
        assert browser.errors == []


@pytest.mark.needs("chromium")
@pytest.mark.parametrize("page", ["tutorial.md", "runbook.md"])
async def test_the_copy_buttons_copy_the_commands_without_prompts_or_output(origin, tmp_path, page):
    async with a_browser(tmp_path) as browser:
        await browser.open(origin + path_of(page))
        await browser.until_true("!!document.querySelector('[data-clipboard-target]')")
        copied = await browser.evaluate(
            """{
                const copied = [];
                document.execCommand = () => copied.push(document.querySelector('textarea').value);
                for (const block of document.querySelectorAll('.highlight:has(.gp)'))
                    block.querySelector('[data-clipboard-target]').click();
                copied;
            }"""
        )
    commands = [step.command for section in sections(page).values() for step in section]
    assert "\n".join(copied) == "\n".join(commands)


@pytest.mark.needs("chromium")
@pytest.mark.parametrize(
    ("term", "page"),
    [
        ("backup", "guides/backup.md"),
        ("restore", "guides/restore.md"),
        ("tls", "guides/security.md"),
        ("lock", "guides/recipes.md"),
        ("roll+back", "guides/operate.md"),
        ("no+quorum", "runbook.md"),
    ],
)
async def test_the_search_finds_the_guide_first(origin, tmp_path, term, page):
    async with a_browser(tmp_path) as browser:
        await browser.open(f"{origin}?q={term}")
        first = await browser.until_true("document.querySelector('.md-search-result__link')?.pathname")
    assert first == f"/{path_of(page)}"
