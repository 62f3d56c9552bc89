"""MkDocs hooks of the site (`make docs`). They run in its environment, which has none of our packages."""

import itertools
import re

import pygments
from console import DOCS, steps  # MkDocs puts this folder on the path
from mkdocs.structure.files import File
from pygments.formatters import HtmlFormatter
from pygments.lexers import BashLexer
from pygments.token import Generic

README_FIRST_SCREEN = "<!-- The site shows the README's first screen here. -->"
README_SECTION = r"<!-- The site shows the README's section (.+) here\. -->"
CELL = r"(<t[dh]\b[^>]*)>(.*?)(?=</t[dh]>)"
ROW_CHARACTERS = 75
"""A table with a longer row does not fit on a phone."""
SEARCH_TERMS = {
    "guides/backup.md": ["backup"],
    "guides/operate.md": ["roll back", "rollback", "upgrade"],
    "guides/recipes.md": ["lock"],
    "runbook.md": ["no quorum"],
    "guides/restore.md": ["restore"],
    "guides/security.md": ["TLS", "authentication"],
}
"""A search for one of these words finds the guide first."""
LINK = r"\[([^]]+)\]\(([^)]+)\)"


def on_config(config):
    fence = {"name": "console", "class": "highlight", "format": console_block}
    config.mdx_configs["pymdownx.superfences"] = {"custom_fences": [fence]}
    config.nav = navigation()


def navigation():
    """Return the README's table of contents as the site's navigation, so that there is only one to maintain.

    Each subheading becomes a section, and each list item of the form `- Label: links` a group within it.
    """
    readme = from_the_top("README.md").replace("](CHANGELOG.md)", "](changelog.md)")
    contents = readme.partition("\n## Documentation\n")[2].partition("\n## ")[0]
    sections = {}
    for section in contents.split("\n### ")[1:]:
        title, *lines = section.splitlines()
        sections[title] = []
        for line in lines:
            pages = [{label: page} for label, page in re.findall(LINK, line)]
            group = re.match(r"- ([^:]+):", line)
            sections[title] += [{group[1]: pages}] if group else pages
    sections["Manual"].insert(0, {"Overview": "index.md"})
    return [{title: pages} for title, pages in sections.items()]


def from_the_top(name):
    """Return a page at the top of the checkout, with links that are relative to the manual."""
    return (DOCS.parent / name).read_text().replace("](docs/", "](")


def on_files(files, config):
    files.append(File.generated(config, "changelog.md", content=from_the_top("CHANGELOG.md")))


def on_page_markdown(markdown, page, **_):
    if page.file.src_uri in SEARCH_TERMS:
        page.meta["tags"] = SEARCH_TERMS[page.file.src_uri]
    readme = from_the_top("README.md")
    sections = {it.partition("\n")[0]: f"## {it}" for it in readme.split("\n## ")}
    first_screen = readme.partition("\n## ")[0].partition("\n")[2]
    markdown = re.sub(README_SECTION, lambda found: sections[found[1]], markdown)
    return markdown.replace(README_FIRST_SCREEN, first_screen).replace("../CHANGELOG.md", "changelog.md")


def on_page_content(html, **_):
    return re.sub(r"<table>.*?</table>", lambda found: labelled(found[0]), html, flags=re.DOTALL)


def labelled(table):
    """Give each cell of a table of prose its column's heading, so that a phone can show the rows as lists."""
    texts = [re.sub("<[^>]+>", "", content) for _, content in re.findall(CELL, table)]
    columns = table.count("</th>")
    rows = ("".join(texts[start : start + columns]) for start in range(columns, len(texts), columns))
    if all(len(row) <= ROW_CHARACTERS for row in rows):
        return table
    headings = itertools.cycle(it.replace('"', "&quot;") for it in texts[:columns])
    table = re.sub(CELL, lambda cell: f'{cell[1]} data-heading="{next(headings)}">{cell[2]}', table)
    return table.replace("<table>", "<table data-prose>")


def console_block(source, *_, **__):
    """Highlight a block as the tests read it, so that its copy button copies the commands that they run.

    Pygments' own lexer takes `n1# …`, here-documents and the bodies of functions for output.
    """
    tokens = []
    for step in steps(source):
        tokens.append((Generic.Prompt, f"{step.machine or ''}{'#' if step.is_root else '$'} "))
        tokens += BashLexer().get_tokens(step.command)
        tokens.append((Generic.Output, step.output))
    # The formatter puts line breaks outside its spans, where they would be copied as empty lines.
    html = pygments.format(tokens, HtmlFormatter(wrapcode=True))
    return re.sub(r'(<span class="go">[^<]*)</span>\n', r"\1\n</span>", html)
