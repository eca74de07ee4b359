"""The settings of the documentation site. `make docs` builds it."""

from __future__ import annotations

import re

from sphinx.application import Sphinx

project = "drlctl"
author = "the drlctl authors"
extensions = ["myst_parser"]
exclude_patterns = ["_build"]
myst_heading_anchors = 4
html_theme = "furo"
html_title = "drlctl"
html_show_sourcelink = False
html_show_copyright = False


def add_navigation(_app: Sphinx, page: str, source: list[str]) -> None:
    """Make the navigation from the sections and links of index.md.

    That file has no toctree, because GitHub would show it as code.
    """
    if page != "index":
        return
    for section in source[0].split("\n## ")[1:]:
        title = section.partition("\n")[0]
        pages = "\n".join(re.findall(r"\]\((.+?)\.md\)", section))
        source[0] += f"\n\n```{{toctree}}\n:hidden:\n:caption: {title}\n\n{pages}\n```\n"


def setup(app: Sphinx) -> None:
    """Called by Sphinx."""
    app.connect("source-read", add_navigation)
