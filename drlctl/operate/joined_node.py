"""The process of the node of a machine that has joined a site.

member_config.py makes its configuration.

`drlctl join` calls `run_machine`, which takes these steps:
    1. A Follower begins to fetch the membership, and keeps it up to date.
    2. The node starts with the settings of an empty configuration, and loads its first release.
    3. If that release gives other settings, the node raises OtherConfiguration. `run_node` then
       makes it anew, in the same process.
    4. If a later release changes the settings, the node's release loader
       (runtime/node/workers/release_loader.py) applies them in place.
    5. If a membership changes the servers that `drlctl up` has listed for a device, the node
       finishes its requests, and the whole process starts again.
    6. On SIGTERM the node finishes its requests. An ephemeral machine then leaves the site.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from drlctl.monitoring.systemd import counts_as_started
from drlctl.operate.member_config import make_node_config
from drlctl.operate.node import serve
from drlctl.runtime.errors import DrlctlError, NotAllowed
from drlctl.runtime.host.extras import require
from drlctl.runtime.host.logs import log_state
from drlctl.runtime.host.signals import Terminated
from drlctl.runtime.messages import Outcome
from drlctl.runtime.messages.health import Condition
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.lending_port import Sharing
from drlctl.runtime.node.workers.fork_server import FORK_SERVER
from drlctl.runtime.node.workers.release_loader import OtherConfiguration
from drlctl.runtime.transport.addresses import is_local, parse_port
from drlctl.site.folder import occupy
from drlctl.site.follower import Follower, RunningMember
from drlctl.site.machine import Machine, leave_site
from drlctl.site.neighbourhood import make_sharing
from drlctl.site.site_config import read_limits

if TYPE_CHECKING:
    from drlctl.monitoring.http_status import PagesConfig
    from drlctl.monitoring.traces import Traces

DEVICE_HTTP = "127.0.0.1:8000"


class SiteConfigurator:
    """Makes a node's configuration from its membership and its release.

    It implements Configurator (runtime/node/workers).
    """

    def __init__(self, member: RunningMember, *, exit_with_parent: bool) -> None:
        self._member = member
        self._exit_with_parent = exit_with_parent
        self._traces: Traces | None = None
        self._folder = member.folder
        self._machine = member.machine
        """The machine as it was when the process started."""
        self._sharing = member.machine, make_sharing(member.folder, member.machine)
        """The last state of the machine, and the sharing that follows from it."""
        self.config = self.make_config("")
        self.number = 0
        """The number of the release whose configuration the node started with; 0 for none."""
        self.has_stopped_node = False
        """Whether the process has stopped its own node, to start again or as it is dismissed."""

    @property
    def controller(self) -> str:
        """The address of the controller."""
        return self._member.machine.controller

    @property
    def upstreams(self) -> tuple[str, ...]:
        """The addresses of the upstream servers."""
        return self._member.machine.upstreams

    @property
    def sharing(self) -> Sharing | None:
        """How a device shares with its neighbours now; None if it does not."""
        machine = self._member.machine
        if machine is not self._sharing[0]:
            self._sharing = machine, make_sharing(self._folder, machine)
        return self._sharing[1]

    def note_lending(self, address: str) -> None:
        """Take note of the address at which the device listens for its neighbours."""
        self._member.lending_port = parse_port(address)

    @property
    def condition(self) -> Condition:
        """The condition of the machine."""
        return self._member.condition

    @property
    def on_outcome(self) -> Callable[[Outcome], None] | None:
        """Gets each outcome, if the device sends traces."""
        return self._traces.add if self._traces is not None else None

    def make_config(self, site_config: str) -> NodeConfig:
        """The node's configuration under this configuration of its site.

        Raises DrlctlError if the node could not run with it.
        """
        config = make_node_config(self._folder, self._machine, site_config)
        if config.discover or config.announce:
            require("mdns")
        if config.traces_url:
            require("otel")
            from drlctl.monitoring.traces import resolve_endpoint

            resolve_endpoint(config.traces_url)
        return replace(config, exit_with_parent=self._exit_with_parent)

    def use(self, config: NodeConfig) -> None:
        """Take up a configuration, and send traces as it says."""
        self.close()
        self.config = config
        if config.traces_url:
            from drlctl.monitoring.traces import Traces

            self._traces = Traces(config.traces_url, config.name, config.max_traces_per_s)

    def close(self) -> None:
        """Send the last traces."""
        if self._traces is not None:
            self._traces.close()
            self._traces = None

    read_limits = staticmethod(read_limits)

    def follow_membership(self) -> None:
        """Start again if the listed servers of a device change. A dismissed machine only stops."""
        if self._member.is_dismissed:
            self._stop_node()
            return

        listed = tuple(
            address for address in self._machine.options.servers or () if address in self.upstreams
        )
        if listed != self.config.other_edges and not self.has_stopped_node:
            log_state("the node starts again", {"reason": "its servers have changed"})
            self._stop_node()

    def _stop_node(self) -> None:
        if not self.has_stopped_node:  # a second signal would cut the draining short
            self.has_stopped_node = True
            os.kill(os.getpid(), signal.SIGTERM)

    def run_node(self) -> int:
        """Run the node with the configuration of its first release, and return the exit code."""
        while True:
            try:
                return self._serve()
            except OtherConfiguration as other:
                self.use(self.make_config(other.release.site_config))
                self.number = other.release.number

    def _serve(self) -> int:
        pages = configure_pages(self._folder, self._machine)
        make_frontend = None
        if self.config.tier == "device" and pages is not None:
            from drlctl.frontends.http.frontend import HttpFrontend

            make_frontend = partial(
                HttpFrontend,
                controller=self._machine.options.live_page or "",
                controls=self._machine.options.controls or "",
            )
        return serve(self.config, pages, make_frontend, configurator=self)


def get_http_address(machine: Machine) -> str:
    """HOST:PORT of the node's pages; empty for none."""
    default = DEVICE_HTTP if machine.membership.tier == "device" else ""
    if machine.options.http is None:
        return default
    return machine.options.http


def configure_pages(folder: Path, machine: Machine) -> PagesConfig | None:
    """The node's pages.

    If other hosts can reach them, they have HTTPS and need the token. Raises InvalidConfig.
    """
    http = get_http_address(machine)
    if not http:
        return None
    from drlctl.monitoring.http_status import PagesConfig  # a server without pages starts sooner

    if is_local(f"http://{http}"):
        return PagesConfig(address=http)
    return PagesConfig(
        address=http,
        keys=folder / "keys",
        hosts=(machine.options.address or "", machine.membership.name),
    )


def run_machine(
    folder: Path,
    machine: Machine,
    beside: AbstractContextManager[object],
    *,
    exit_with_parent: bool,
) -> int:
    """Run the machine's node until SIGTERM, and return the exit code.

    `beside` is entered once this process owns the folder and may start threads. Raises
    InvalidConfig, also if the node runs already.

    If a new membership changes its configuration, the node finishes its requests, and
    this program starts again.
    Raises NotAllowed if the controller refuses an ephemeral machine.
    """
    # A device listens without keys, and uses these towards other hosts.
    os.environ["DRLCTL_KEYS"] = str(folder / "keys")
    member = RunningMember(folder, machine)
    configurator = SiteConfigurator(member, exit_with_parent=exit_with_parent)
    if machine.options.code_dir:
        sys.path.append(machine.options.code_dir)

    FORK_SERVER.start()  # before any thread
    with (
        contextlib.closing(FORK_SERVER),
        occupy(folder, f"the node of {folder} runs already; `drlctl status` shows it"),
        beside,
        contextlib.closing(configurator),
        _leave_when_stopped(member, configurator),
        contextlib.closing(Follower(member, configurator.follow_membership)),
    ):
        try:
            code = configurator.run_node()
        except BaseException:  # a node that is still starting ends on SIGTERM with an exception
            if not configurator.has_stopped_node:
                raise
            code = 0

    if member.is_dismissed:
        raise NotAllowed(member.refusal)
    # Once systemd counts the process as started, systemd must restart it. Otherwise its watchdog
    # would not wait while the models load.
    if configurator.has_stopped_node and not counts_as_started():
        os.execv(sys.executable, sys.orig_argv)  # noqa: S606  # it is this program
    return code


@contextlib.contextmanager
def _leave_when_stopped(member: RunningMember, configurator: SiteConfigurator) -> Iterator[None]:
    """Let an ephemeral machine leave after the block, unless it has crashed or starts again."""

    def leave() -> None:
        if configurator.has_stopped_node or not member.machine.membership.is_ephemeral:
            return
        try:
            leave_site(member.folder, member.machine)
        except DrlctlError as exc:
            log_state("this machine cannot leave, and will expire", {"reason": str(exc)}, "warning")

    try:
        yield
    except Terminated, KeyboardInterrupt:  # the node was still starting
        leave()
        raise
    leave()
