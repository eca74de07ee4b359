"""Run benchmarks by name, as in `make bench ARGS="codecs keys"`.

The default is overhead, daemon and sim_speed. To pass options to a benchmark, run its module, as in
`python -m benchmarks.serving.sites --help`.
"""

from __future__ import annotations

import argparse
import ast
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

from drlctl.runtime.host.keep_awake import NOTICE, keep_host_awake

DEFAULT_NAMES = ("overhead", "daemon", "sim_speed")
"""No change may make these slower."""
HELPERS = (
    "backend_servers",
    "cpu_time",
    "drives",
    "echo",
    "flower_job",
    "in_process",
    "namespaces",
    "peer_programs",
    "speech_network",
    "untouched",
    "wire",
)
"""Modules that benchmarks use, and that are no benchmarks themselves."""


class Benchmark(NamedTuple):
    """A module or package in the folder of a subject."""

    subject: str
    name: str
    source: Path
    """The file with its `main`."""

    @property
    def module(self) -> str:
        """What `python -m` runs."""
        return f"benchmarks.{self.subject}.{self.name}"

    def read_summary(self) -> str:
        docstring = ast.get_docstring(ast.parse(self.source.read_bytes()))
        return " ".join(str(docstring).partition("\n\n")[0].split())


def find_benchmarks() -> dict[str, Benchmark]:
    """All benchmarks by name, sorted by subject."""
    root = Path(__file__).parent
    modules = [Benchmark(path.parent.name, path.stem, path) for path in root.glob("*/[a-z]*.py")]
    packages = [
        Benchmark(path.parents[1].name, path.parent.name, path)
        for path in root.glob("*/*/__main__.py")
    ]
    return {each.name: each for each in sorted(modules + packages) if each.name not in HELPERS}


def main() -> None:
    known = find_benchmarks()
    listed = [
        f"  {each.subject:<13}{name:<16}{each.read_summary()}" for name, each in known.items()
    ]
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks",
        description=__doc__,
        epilog="\n".join(["benchmarks:", *listed]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", metavar="NAME", default=DEFAULT_NAMES)
    names = parser.parse_args().names
    if unknown := sorted(set(names) - set(known)):
        parser.error(f"there is no benchmark {', '.join(unknown)}; expected {', '.join(known)}")

    with keep_host_awake() as awake:
        if awake:
            print(NOTICE)
        for name in names:
            print(f"\n== {name}", flush=True)
            if code := subprocess.call([sys.executable, "-m", known[name].module]):
                sys.exit(code)


if __name__ == "__main__":
    main()
