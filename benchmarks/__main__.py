"""Run benchmarks by their names, such as `make bench ARGS="codecs keys"`.  Without a name: overhead, daemon and sim_speed.

`python -m benchmarks.NAME --help` shows the options of those that have some.
"""

from __future__ import annotations

import argparse
import ast
import subprocess
import sys
from pathlib import Path

from drlctl.runtime.host.keep_awake import NOTICE, keep_host_awake

USUAL = ("overhead", "daemon", "sim_speed")
"""No change may make these slower."""
HELPERS = (
    "backend_servers",
    "drives",
    "echo",
    "flower_job",
    "in_process",
    "network",
    "peer_programs",
    "speech_network",
    "untouched",
    "wire",
)


def descriptions() -> dict[str, str]:
    """Name -> first line of each benchmark."""
    here = Path(__file__).parent
    paths = {path.stem: path for path in here.glob("[a-z]*.py") if path.stem not in HELPERS}
    paths |= {path.parent.name: path for path in here.glob("*/__main__.py")}
    return {name: str(ast.get_docstring(ast.parse(path.read_bytes()))).splitlines()[0] for name, path in sorted(paths.items())}


def main() -> None:
    known = descriptions()
    listed = "\n".join(f"  {name:<17}{line}" for name, line in known.items())
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks",
        description=__doc__,
        epilog=f"benchmarks:\n{listed}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", metavar="NAME", default=USUAL)
    names = parser.parse_args().names
    if unknown := sorted(set(names) - set(known)):
        parser.error(f"there is no benchmark {', '.join(unknown)}; expected {', '.join(known)}")
    with keep_host_awake() as awake:
        if awake:
            print(NOTICE)
        for name in names:
            print(f"\n== {name}", flush=True)
            if code := subprocess.call([sys.executable, "-m", f"benchmarks.{name}"]):
                sys.exit(code)


if __name__ == "__main__":
    main()
