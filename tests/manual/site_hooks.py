"""MkDocs hooks of the site (`make docs`). They run in its environment, which has none of our packages."""

import re

import pygments
from console import DOCS, steps  # MkDocs puts this folder on the path
from pygments.formatters import HtmlFormatter
from pygments.lexers import BashLexer
from pygments.token import Generic

README_FIGURES = "<!-- The site shows the README's figures here. -->"


def on_config(config):
    fence = {"name": "console", "class": "highlight", "format": console_block}
    config.mdx_configs["pymdownx.superfences"] = {"custom_fences": [fence]}


def on_page_markdown(markdown, **_):
    readme = (DOCS.parent / "README.md").read_text()
    figures = re.search(r"<!-- figures: .*?<!-- end -->", readme, re.DOTALL)[0]
    return markdown.replace(README_FIGURES, figures)


def console_block(source, *_, **__):
    """Highlight a block as the tests read it, so that its copy button copies the commands that they run.

    Pygments' own lexer takes `n1# …`, here-documents and the bodies of functions for output.
    """
    tokens = []
    for step in steps(source):
        tokens.append((Generic.Prompt, f"{step.machine}# " if step.machine else "$ "))
        tokens += BashLexer().get_tokens(step.command)
        tokens.append((Generic.Output, step.output))
    # The formatter puts line breaks outside its spans, where they would be copied as empty lines.
    html = pygments.format(tokens, HtmlFormatter(wrapcode=True))
    return re.sub(r'(<span class="go">[^<]*)</span>\n', r"\1\n</span>", html)
