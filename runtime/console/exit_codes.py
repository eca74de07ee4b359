"""Exit codes, and the conversion of exceptions into messages and exit codes.

Source: sysexits.h for 65..78, and the shell's 128 + n for a process ended by signal n.
"""

from __future__ import annotations

import os
import signal
import sys
import traceback

from drlctl.runtime.errors import (
    DrlctlError,
    InvalidBundle,
    InvalidModel,
    MissingExtra,
    PeerLost,
    RoundFailed,
    SystemFailure,
    UnknownModel,
)
from drlctl.runtime.host.extras import EXTRAS, make_extra_error
from drlctl.runtime.host.passwords import hide_passwords
from drlctl.runtime.host.safe_text import make_printable_block
from drlctl.runtime.host.signals import Terminated
from drlctl.runtime.storage.newer_data import UPGRADE

FAILURE = 1
INTERNAL = SystemFailure.exit_code

EXIT_CODES: dict[int, str] = {
    0: "done",
    FAILURE: "failed, or a check found a problem; the message names it",
    2: "wrong command line; --help shows what is allowed",
    65: "a bundle, profile, image, decision or model that cannot be used",
    69: "a node or controller does not respond, or an extra is not installed",
    INTERNAL: "a node did not start, or drlctl has a bug",
    76: "a peer does not speak drlctl's protocol, or not this version of it",
    78: "wrong scenario or configuration; the message names the key",
    128 + signal.SIGINT: "interrupted (Ctrl-C)",
    128 + signal.SIGTERM: "ended by SIGTERM",
}
"""Exit code -> its meaning, for every command."""

_HINTS: tuple[tuple[type[DrlctlError], str], ...] = (
    (
        PeerLost,
        (
            "`drlctl up` in another terminal starts a site on this host, and `drlctl status` shows"
            " what is down"
        ),
    ),
    (InvalidBundle, "`drlctl train SCENARIO` makes a bundle for this scenario"),
    (InvalidModel, "docs/start/add-a-model.md says which models drlctl takes, and how to add them"),
    (
        MissingExtra,
        (
            "docs/start/install.md lists the extras, and shows how to get torch without gigabytes"
            " of CUDA"
        ),
    ),
    (UnknownModel, "`drlctl models list` shows the models"),
    (SystemFailure, "`drlctl doctor` checks this machine"),
)


def report(exc: BaseException) -> int:
    """Print the error and its fix on stderr, and return the exit code.

    DRLCTL_DEBUG=1 adds the traceback.
    """
    if os.environ.get("DRLCTL_DEBUG", "") not in ("", "0"):
        trace = "".join(traceback.format_exception(exc)).rstrip()
        sys.stderr.write(make_printable_block(hide_passwords(trace)) + "\n")
    if isinstance(exc, KeyboardInterrupt):
        return _print_error("interrupted", 128 + signal.SIGINT)
    if isinstance(exc, Terminated):
        return _print_error("ended by SIGTERM", 128 + signal.SIGTERM)
    if isinstance(exc, ModuleNotFoundError) and exc.name in EXTRAS["site"]:
        exc = make_extra_error("this command", "site")

    message = make_printable_block(hide_passwords(str(exc)))
    if isinstance(exc, DrlctlError):
        hints = (text for kind, text in _HINTS if isinstance(exc, kind) and text not in str(exc))
        hint = next((f"\nfix: {text}" for text in hints), "")
        has_fix = (
            UPGRADE in message
            or isinstance(exc, RoundFailed)
            or (isinstance(exc, PeerLost) and "`drlctl " in message)
        )
        return _print_error(f"error: {message}{'' if has_fix else hint}", exc.exit_code)
    if isinstance(exc, OSError):
        return _print_error(f"error: {message}", FAILURE)

    return _print_error(
        f"error: a bug in drlctl: {type(exc).__name__}: {message}\nfix: DRLCTL_DEBUG=1 prints the"
        " traceback; please report it",
        INTERNAL,
    )


def _print_error(text: str, code: int) -> int:
    from drlctl.runtime.console.terminal import print_lines  # not needed for `--help`

    print_lines(text.splitlines(), sys.stderr)
    return code
