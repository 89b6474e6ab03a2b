"""
Settings of the documentation website; `make docs` builds it.

The source directory is the repository's root, so that a link between two pages works on the website as it does in a
checkout. README.md is the front page.
"""

import pathlib
import sys

from pygments.lexers.special import TextLexer
from sphinx.highlighting import lexers

sys.path.insert(0, str(pathlib.Path(__file__).parent))

project = "txraft"
author = "the txraft authors"
extensions = ["myst_parser", "api_reference"]
include_patterns = ["README.md", "CONTRIBUTING.md", "ARCHITECTURE.md", "CHANGELOG.md", "docs/**"]
exclude_patterns = ["docs/*.py"]
root_doc = "README"

myst_heading_anchors = 3
suppress_warnings = ["myst.header"]

# Pygments has no colours for logrotate's recipes.
lexers["logrotate"] = TextLexer()

html_theme = "furo"
html_title = "txraft"
html_show_copyright = False
html_show_sphinx = False
html_copy_source = False

NAVIGATION = {
    "Get started": ["tutorial", "start", "how-it-works", "promises", "glossary"],
    "Write a class": ["typed-machine", "timers", "parts", "jobs", "locks", "database", "import", "state-machine"],
    "Call it": ["clients", "http", "shell", "watch", "stale", "sessions", "embed", "workers"],
    "Test and deploy it": ["testing", "simulation", "deploy", "migrations"],
    "Without a class": ["coordinator", "cron", "shell-jobs"],
    "Set up a cluster": [
        "operate",
        "containers",
        "daemon",
        "configure",
        "encrypt",
        "certificates",
        "users",
        "raftcore",
    ],
    "Keep it running": ["monitoring", "backup", "undo", "members", "upgrade", "leader", "snapshots", "erase"],
    "Repair it": ["troubleshoot", "lost-servers", "replicas", "identity", "manhole"],
    "Reference": ["api", "raftctl", "keys", "redis", "json", "admin", "formats", "speed"],
}
"""The sidebar: pages of docs/ by topic. The table in README.md has the same pages."""

DEVELOPERS = ["CONTRIBUTING", "ARCHITECTURE", "CHANGELOG", "docs/pitfalls"]


def add_navigation(app, docname, source):
    """Append the sidebar's table of contents to the README, which would show it as code elsewhere."""
    if docname != root_doc:
        return
    sections = {heading: [f"docs/{page}" for page in pages] for heading, pages in NAVIGATION.items()}
    for heading, pages in {**sections, "Work on txraft": DEVELOPERS}.items():
        lines = ["", "```{toctree}", ":hidden:", f":caption: {heading}", "", *pages, "```", ""]
        source[0] += "\n".join(lines)


def add_index(app, exception):
    """Let the website's address without a file name lead to the front page."""
    if exception is None and app.builder.format == "html":
        page = f'<!doctype html><meta http-equiv="refresh" content="0; url={root_doc}.html"><title>txraft</title>\n'
        (pathlib.Path(app.outdir) / "index.html").write_text(page)


def setup(app):
    app.connect("source-read", add_navigation)
    app.connect("build-finished", add_index)
