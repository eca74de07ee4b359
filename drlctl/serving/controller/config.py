"""The configuration of the controller daemon."""

from __future__ import annotations

from pathlib import Path

import msgspec

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.transport.sockets import check_listen
from drlctl.serving.drift import MAX_DRIFT
from drlctl.serving.http_status import PagesConfig


class DaemonConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Configuration of a daemon."""

    bundle: Path | None = None
    site: Path | None = None
    """The folder of a site, whose releases it serves in place of a bundle.  `keys` are then those of the site."""
    listen: str = "tcp://127.0.0.1:*"
    http: str = "127.0.0.1:0"
    """HOST:PORT of the status pages; empty for none."""
    keys: Path | None = None
    """Folder of a keyring.  The daemon then answers only nodes whose keys are allowed there, as peers, and /status needs the token."""
    certificate: Path | None = None
    """PEM file with a certificate and its private key, for HTTPS."""
    insecure: bool = False
    """Whether `listen` and `http` may be addresses that other hosts can reach without keys."""
    max_drift: float = MAX_DRIFT
    """Factor between measured and expected times from which the corrected queue price decides (drlctl/serving/drift.py)."""
    grace_s: float = 10.0
    """Longest time from SIGTERM to the exit.  Source: a third of Kubernetes' termination grace period."""
    exit_with_parent: bool = False
    """Stop when stdin is closed, so that the daemon does not outlive its launcher."""

    def __post_init__(self) -> None:
        if (self.bundle is None) == (self.site is None):
            raise InvalidConfig("a controller serves a bundle or a site: give either BUNDLE or --site")
        check_listen(self.listen, self.insecure, str(self.keys or ""))
        if not self.max_drift > 1:
            raise InvalidConfig(f"--max-drift must be a factor above 1, or inf for no limit, got {self.max_drift:g}")
        if self.http:
            self.pages()

    def pages(self) -> PagesConfig:
        """Address and protection of the status pages.  Raises InvalidConfig."""
        return PagesConfig(address=self.http, keys=self.keys, certificate=self.certificate, insecure=self.insecure)
