"""Measure the tables of the results page again, each with the command that it names.

    python -m benchmarks.publish INPUTS [TABLE ...]

The commands run in the folder INPUTS, which is also first in their PATH. So it must have a file, a
folder or a link for each name in them, such as PHOTOS; the results page says where these come from.

A table is skipped if it was measured with the present code. So a run that was stopped goes on when
the command is repeated. All tables take several hours, and the live ones need a quiet host.
"""

from __future__ import annotations

import argparse
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

from benchmarks.tables import PUBLISHED, ROOT, RUNS, is_current, is_present_code, read_table

IMAGES = ROOT / "docs" / "images"


def list_stale(published: Path, names: list[str]) -> dict[str, list[str]]:
    """Command -> those of its tables that other code has measured. Without `names`, all count.

    The commands are sorted, so that those of models make the files that later ones read.
    """
    stale: dict[str, list[str]] = {}
    for name in names or [path.stem for path in published.glob("*.json")]:
        origin = read_table(published / f"{name}.json").provenance
        if not is_current(origin):
            stale.setdefault(origin.command, []).append(name)
    return {command: sorted(stale[command]) for command in sorted(stale)}


def measure(command: str, names: list[str], inputs: Path, published: Path) -> list[str]:
    """Run a command, and publish these tables of it. Returns the names of those that it lacks.

    A name such as `fleets.fine-tuned` stands for the command's table `fleets`. A table's picture
    goes into IMAGES.
    """
    folders = [str(inputs), str(Path(sys.executable).parent), *os.get_exec_path()]
    environment = os.environ | {"PATH": os.pathsep.join(folders), "PYTHONPATH": str(ROOT)}
    earlier = set((inputs / RUNS).glob("*/*.json"))
    if subprocess.call(shlex.split(command), cwd=inputs, env=environment):
        return names  # its tables may lack rows

    made = {path.stem: path for path in set((inputs / RUNS).glob("*/*.json")) - earlier}
    missing = []
    for name in names:
        if path := made.get(name.partition(".")[0]):
            shutil.copy(path, published / f"{name}.json")
            if (picture := path.with_suffix(".png")).exists():
                shutil.copy(picture, IMAGES / f"{name}.png")
        else:
            missing.append(name)
    return missing


def main() -> None:
    known = sorted(path.stem for path in PUBLISHED.glob("*.json"))
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.publish",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("inputs", type=Path, metavar="INPUTS")
    parser.add_argument(
        "tables", nargs="*", metavar="TABLE", choices=known, help="by default all: %(choices)s"
    )
    given = parser.parse_args()
    if not given.inputs.is_dir():
        parser.error(f"INPUTS must be a folder, got {given.inputs}")
    if not is_present_code("HEAD"):
        parser.error("a table names the commit that it measured; commit your changes first")

    stale = list_stale(PUBLISHED, given.tables)
    missing = []
    for number, (command, names) in enumerate(stale.items(), 1):
        print(f"\n== {number} of {len(stale)}: {command}", flush=True)
        missing += measure(command, names, given.inputs.absolute(), PUBLISHED)

    subprocess.run([sys.executable, "-m", "docs.generate"], cwd=ROOT, check=True)
    if missing:
        sys.exit(f"not measured: {', '.join(missing)}; mend the errors above, and run this again")
    print("Check the sentences around the tables against their new figures.")


if __name__ == "__main__":
    main()
