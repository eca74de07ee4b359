"""`python -m docs.generate`: write the reference pages and the Grafana board.

With DRLCTL_TABLES, the folder of the papers' tables, also the page with the outcomes of the
replays.
"""

from __future__ import annotations

import os
from pathlib import Path

from docs.generate.grafana import grafana_board
from docs.generate.pages import BOARD, PAGES, REFERENCE
from docs.generate.replay_files import replays_page

for name, page in PAGES.items():
    (REFERENCE / name).write_text(page(), encoding="utf-8")
BOARD.write_text(grafana_board(), encoding="utf-8")
if tables := os.environ.get("DRLCTL_TABLES"):
    (REFERENCE / "replays.md").write_text(replays_page(Path(tables)), encoding="utf-8")
