"""`python -m docs.generate`: write the reference pages, the Grafana board and the results' tables.

With DRLCTL_TABLES, the folder of the papers' tables, also the page with the outcomes of the
replays.
"""

from __future__ import annotations

import os
from pathlib import Path

from docs.generate.grafana import grafana_board
from docs.generate.pages import BOARD, PAGES, REFERENCE
from docs.generate.replay_files import replays_page
from docs.generate.results import fill_tables, find_pages_with_tables

for name, page in PAGES.items():
    (REFERENCE / name).write_text(page(), encoding="utf-8")
BOARD.write_text(grafana_board(), encoding="utf-8")
for path in find_pages_with_tables():
    path.write_text(fill_tables(path.read_text(encoding="utf-8")), encoding="utf-8")
if tables := os.environ.get("DRLCTL_TABLES"):
    (REFERENCE / "replays.md").write_text(replays_page(Path(tables)), encoding="utf-8")
