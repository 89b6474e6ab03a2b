"""
Settings of the documentation website; `make docs` builds it.

The source directory is the repository's root, so that a link between two pages works on the website as it does in a
checkout. README.md is the front page, and the sidebar follows the index in docs/README.md.
"""

import pathlib
import posixpath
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


def add_navigation(app, docname, source):
    """Append the sidebar's table of contents to the README, which would show it as code elsewhere."""
    if docname != root_doc:
        return
    source[0] += "\n```{toctree}\n:hidden:\n\ndocs/README\n```\n"
    for section in pathlib.Path(__file__).with_name("README.md").read_text().split("\n## ")[1:]:
        heading, _, links = section.partition("\n")
        pages = [posixpath.normpath(f"docs/{page}") for page in re.findall(r"\]\((\S+)\)", links)]
        source[0] += "\n".join(["", "```{toctree}", ":hidden:", f":caption: {heading}", "", *pages, "```", ""])


def add_index(app, exception):
    """Let the website's address without a file name lead to the front page."""
    if exception is None and app.builder.format == "html":
        page = f'<!doctype html><meta http-equiv="refresh" content="0; url={root_doc}.html"><title>txraft</title>\n'
        (pathlib.Path(app.outdir) / "index.html").write_text(page)


def setup(app):
    app.connect("source-read", add_navigation)
    app.connect("build-finished", add_index)
