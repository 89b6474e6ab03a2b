"""
Settings of the documentation website; `make docs` builds it.

The source directory is the repository's root, so that a link between two pages works on the website as it does in a
checkout. README.md is the front page, and the sidebar follows the lists in docs/README.md and docs/contents.
"""

import pathlib
import re
import sys

from pygments.lexers.special import TextLexer
from sphinx.highlighting import lexers

sys.path.insert(0, str(pathlib.Path(__file__).parent))

project = "txraft"
author = "the txraft authors"
extensions = ["myst_parser", "api_reference"]
include_patterns = ["README.md", "CONTRIBUTING.md", "ARCHITECTURE.md", "CHANGELOG.md", "SECURITY.md", "docs/**"]
exclude_patterns = ["docs/*.py"]
root_doc = "README"

myst_heading_anchors = 3
suppress_warnings = ["myst.header"]

# Pygments has no colours for logrotate's recipes and HAProxy's configuration.
lexers["logrotate"] = TextLexer()
lexers["haproxy"] = TextLexer()

html_theme = "furo"
html_title = "txraft"
html_show_copyright = False
html_show_sphinx = False
html_copy_source = False
html_search_scorer = str(pathlib.Path(__file__).with_name("search.js"))


def add_navigation(app, docname, source):
    """Turn the lists of pages into the sidebar. In a checkout, Sphinx's own notation would show up as code."""
    is_contents = docname.startswith("docs/contents/")
    if docname == root_doc:
        source[0] += toctree(pathlib.Path(__file__).with_name("README.md").read_text(), "docs/")
    elif is_contents:
        source[0] += toctree(source[0])
    if is_contents or docname == "docs/README":
        # A search should find a page itself, instead of the list that names it.
        source[0] = f"---\norphan: true\nno-search: true\n---\n{source[0]}"


def toctree(text, folder=""):
    """Return a hidden table of contents, with the link that begins each list item."""
    links = re.findall(r"(?m)^- \[(.*?)\]\((\S+)\)", text)
    return "\n".join(
        ["", "```{toctree}", ":hidden:", "", *(f"{title} <{folder}{page}>" for title, page in links), "```"]
    )


def add_index(app, exception):
    """Let the website's address without a file name lead to the front page."""
    if exception is None and app.builder.format == "html":
        page = f'<!doctype html><meta http-equiv="refresh" content="0; url={root_doc}.html"><title>txraft</title>\n'
        (pathlib.Path(app.outdir) / "index.html").write_text(page)


def setup(app):
    app.connect("source-read", add_navigation)
    app.connect("build-finished", add_index)
