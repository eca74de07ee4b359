"""The addresses that change while a node runs: its edges, clouds, neighbours and controller.

They come from the site's membership, and edges also from announcements on the local network.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from drlctl.runtime.core import events
from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.core.peers.cloud_choice import CloudChoice
from drlctl.runtime.core.peers.connection import Connection
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.host.logs import log_state
from drlctl.runtime.keys.keyring import Keyring, get_keys_dir
from drlctl.runtime.node.build import Machine
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.dependencies import make_edge_trust
from drlctl.runtime.node.lending_port import Sharing, read_sharing
from drlctl.runtime.node.sockets import NodeSockets
from drlctl.runtime.node.workers.release_loader import Configurator
from drlctl.runtime.transport.discovery import Announcer, Browser


class LoopCalls(NamedTuple):
    """The calls with which the follower reaches the node's event loop."""

    handle: Callable[[events.Event], None]
    """Passes an event to the state machine."""
    configure_machine: Callable[[], None]
    """Fits an edge's state machine to a cloud that it has got or lost."""
    wake: Callable[[], None]
    """Any thread may call it. The loop then calls `read_announcements`."""
    run_aside: Callable[[Callable[[], None]], object]
    """Makes a call that would take too long for the event loop in another thread."""


class AddressFollower:
    """Keeps a node's sockets and its state machine up to date. Call `close` at the end.

    `allowed_keys`: the keyring of the node's listening socket; None if that has no keys.
    """

    def __init__(
        self,
        machine: Machine,
        sockets: NodeSockets,
        allowed_keys: Keyring | None,
        configurator: Configurator | None,
        loop: LoopCalls,
    ) -> None:
        self._machine = machine
        self._sockets = sockets
        self._allowed_keys = allowed_keys
        self._configurator = configurator
        self._loop = loop
        self._clouds = CloudChoice()
        self._sharing: Sharing | None = None
        self._browser: Browser | None = None
        self._announcer: Announcer | None = None
        self._keyring: Keyring | None = None
        self._announced: tuple[str, ...] = ()
        """Addresses of the edges that `_browser` has discovered on the local network."""
        self._in_keyring: tuple[str, ...] = ()
        """Addresses of the edges that the keyring lists."""

    def start(self, config: NodeConfig) -> None:
        """Begin with the node's first configuration."""
        self._config = config
        if config.edges_in_keyring:
            self._keyring = Keyring(Path(config.keys or get_keys_dir()))
        self._start_discovery()

    def configure(self, config: NodeConfig) -> None:
        """Begin or end discovery, as other settings say."""
        self._config = config
        if not (config.discover or config.announce):
            for part in filter(None, (self._browser, self._announcer)):
                self._loop.run_aside(part.close)
            self._browser = self._announcer = None
            self._announced = ()
            if config.finds_edges:
                self._tell_edges()
        self._start_discovery()

    def close(self) -> None:
        """Stop looking for edges, and announcing this one."""
        for part in filter(None, (self._browser, self._announcer)):
            part.close()

    def follow(self, at_s: float) -> None:
        """Take up all changes of the membership. Call it every second or two."""
        self._follow_edges(at_s)
        self._follow_sharing(at_s)
        self._drop_revoked(at_s)
        if self._configurator is None:
            return

        known = self._config.controller.encode()
        for event in self._sockets.redirect("controller", known, self._configurator.controller):
            self._loop.handle(event)
        if self._config.tier == "edge":
            self._follow_clouds(self._configurator.upstreams, at_s)

    # ------------------------------------------------------------ a device's edges

    def read_announcements(self) -> None:
        """Take up the edges that were discovered since the last call."""
        if self._browser is not None and self._browser.addresses is not self._announced:
            self._announced = self._browser.addresses
            self._tell_edges()

    def _start_discovery(self) -> None:
        """Begin to look for edges, or to announce this one, if the configuration says so."""
        config = self._config
        if config.discover and self._browser is None:
            self._browser = Browser(make_edge_trust(config), self._loop.wake)
        if config.announce and self._announcer is None and self._allowed_keys is not None:
            self._announcer = Announcer(self._sockets.router.address, self._allowed_keys.own)

    def _follow_edges(self, at_s: float) -> None:
        if self._keyring is not None and self._keyring.list_edges() != self._in_keyring:
            self._in_keyring = self._keyring.list_edges()
            self._tell_edges()
        if self._browser is not None:  # the first report is the node's own
            self._browser.has_edge = len(self._machine.node.collect_telemetry(at_s)) > 1

    def _tell_edges(self) -> None:
        """Tell the state machine which edges are in the keyring or on the local network."""
        addresses = (*self._in_keyring, *self._announced)
        self._loop.handle(events.Announced(addresses=addresses, at_s=time.perf_counter()))

    # ------------------------------------------------------------ a device's neighbours

    def _follow_sharing(self, at_s: float) -> None:
        """Open or close the port for neighbours, and tell the state machine who they are."""
        configurator = self._configurator
        sharing = read_sharing(self._config) if configurator is None else configurator.sharing
        if sharing == self._sharing:
            return

        self._sharing = sharing
        try:
            if former := self._sockets.share(sharing):
                self._loop.run_aside(former.close)
        except InvalidConfig as exc:
            log_state("the device cannot lend", {"reason": str(exc)}, "error")
        if configurator is not None and self._sockets.lending is not None:
            configurator.note_lending(self._sockets.lending.router.address)

        addresses = {one.name: one.addresses[0] for one in sharing.neighbours} if sharing else {}
        self._loop.handle(events.NeighboursNamed(addresses=addresses, at_s=at_s))
        log_state("the device has other neighbours", {"names": ", ".join(addresses) or "none"})

    # ------------------------------------------------------------ servers

    def _follow_clouds(self, addresses: tuple[str, ...], at_s: float) -> None:
        """Connect an edge to one of these clouds. It keeps serving if it gets or loses all."""
        node = self._machine.node
        if addresses and node.peers.up is None:
            period_s = self._config.topology.telemetry_period_s
            silence_s = self._config.topology.silence_s
            name = addresses[0].encode()
            node.peers.reset(Connection(period_s, silence_s, name, node.down.bytes_of))
            self._loop.configure_machine()
        if (up := node.peers.up) is None:
            return

        cloud = self._clouds.choose(addresses, at_s, works=up.takes_work)
        for event in self._sockets.redirect("up", up.name, cloud):
            self._loop.handle(event)  # it fails the attempts that the former cloud has
        if not addresses:
            node.peers.reset(None)
            self._loop.configure_machine()

    def _drop_revoked(self, at_s: float) -> None:
        """Let a server drop the requests of the members whose keys have been revoked."""
        if self._allowed_keys is None or isinstance(self._machine, DeviceMachine):
            return
        for member in self._machine.list_members():
            if not self._allowed_keys.has_name(member):
                self._loop.handle(events.Revoked(member=member, at_s=at_s))
