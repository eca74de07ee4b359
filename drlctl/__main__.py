"""Entry point of `drlctl` and `python -m drlctl`."""

from __future__ import annotations

import atexit
import gc
import os


def main() -> None:
    """Run the command line, with one thread per process by default.

    The number of threads must be set before numpy is imported.
    """
    for variable in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"):
        os.environ.setdefault(variable, "1")
    os.umask(0o077)  # files are for their owner
    atexit.register(gc.freeze)  # collecting the objects of torch would delay the exit by a second
    from drlctl.cli import run

    run()


if __name__ == "__main__":
    main()
