"""Live nodes with keys: a service moves to another edge, and a device finds edges."""

from __future__ import annotations

import json
import shutil
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from drlctl.operate.move import Moved, move
from drlctl.runtime.artifacts.examples import load_examples
from drlctl.runtime.artifacts.manifest import MANIFEST_NAME
from drlctl.runtime.core.peers.edge_choice import SILENT, UNTRUSTED
from drlctl.runtime.core.topology import Topology, strip_emulation
from drlctl.runtime.errors import DrlctlError
from drlctl.runtime.keys.keyring import Keyring, Role, make_keys
from drlctl.runtime.messages import Decision
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.features.service import Service
from drlctl.runtime.node.process import NodeLoop
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from tests.support.live.cli import invoke_cli
from tests.support.live.keys import allow
from tests.support.live.node_thread import serving
from tests.support.live.waiting import wait_until

MODEL, DEADLINE_S = "digits-cnn", 30.0
ON_EDGE = Decision(model=MODEL, variant="fp32", cuts=(0, 7), exit=2)
TOPOLOGY = strip_emulation(Topology(peer_timeout_s=30.0))


class Site:
    """The keys of a device, two edges and an operator, and their nodes."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self._folder, self._stack = folder, stack
        for name in ("device", "hall", "yard", "ops"):
            make_keys(folder / name)
        self.allow("device", "ops", "client")
        for edge in ("hall", "yard"):
            self.allow(edge, "device", "peer")
            self.allow(edge, "ops", "operator")
        self._context = stack.enter_context(Context())

    def allow(self, host: str, name: str, role: Role) -> None:
        allow(self._folder / host, name, Keyring(self._folder / name).own.public, (role,))

    def start(self, name: str, *folders: Path, **more: Any) -> NodeLoop:
        own, tier = self._folder / name, "device" if name == "device" else "edge"
        more |= {
            "model_dirs": tuple(map(str, folders)),
            "keys": str(own),
            "store_dir": str(own / "store"),
        }
        return self._stack.enter_context(
            serving(NodeConfig(name=name, tier=tier, topology=TOPOLOGY, preload=False, **more))
        )

    def connect(self, node: NodeLoop) -> Session:
        return self._stack.enter_context(Session(self._context, node.address))

    def part(self, model: Path, name: str, variant: str) -> Path:
        """One variant of a model under a name."""
        folder = shutil.copytree(model, self._folder / f"{name}-{variant}")
        manifest = json.loads((folder / MANIFEST_NAME).read_text())
        (folder / MANIFEST_NAME).write_text(
            json.dumps(
                manifest | {"model": name, "variants": {variant: manifest["variants"][variant]}}
            )
        )
        return folder


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    monkeypatch.setenv("DRLCTL_KEYS", str(tmp_path / "ops"))
    with ExitStack() as stack:
        yield Site(tmp_path, stack)


def move_between(source: NodeLoop, target: NodeLoop, wait_s: float = 60.0) -> Moved:
    """Move without a controller. Tests of releases have the command."""

    def release() -> None:
        target.machine.node.get_feature(Service).moved_to = None
        source.machine.node.get_feature(Service).moved_to = target.address

    with Context() as context:
        return move(context, source.address, target.address, wait_s, tell=print, release=release)


def wait_for(device: Session, edge: NodeLoop, state: str) -> None:
    wait_until(
        lambda: (
            (edge.address, state) in [(one.address, one.state) for one in device.status().edges]
        ),
        f"the state {state!r}",
    )


@pytest.mark.long
@pytest.mark.live
def test_a_service_moves_without_a_failed_request(site: Site, digits_model: Path) -> None:
    """The device has never heard of the new edge.

    Then back, and to an edge without the device's trust.
    """
    model, image = (
        site.part(digits_model, MODEL, "fp32"),
        load_examples(digits_model, "test").images[0],
    )
    site.allow("device", "yard", "edge")
    hall, yard = site.start("hall", model), site.start("yard", model)
    node = site.start("device", model, upstream=hall.address)
    device, stop = site.connect(node), threading.Event()
    wait_for(device, hall, "in use")
    before = device.infer(MODEL, image, DEADLINE_S, ON_EDGE)

    def ask() -> set[str]:
        seen = set()
        while not stop.is_set():
            seen.add(device.infer(MODEL, image, DEADLINE_S, ON_EDGE).status)
        return seen

    with ThreadPoolExecutor() as pool:
        statuses = pool.submit(ask)
        try:
            moved = move_between(hall, yard)
        finally:
            stop.set()
    assert statuses.result() == {"ok"}
    assert moved.num_moved == 1
    assert (
        "device uses yard at tcp://127.0.0.1:"
        in invoke_cli("status", "--address", node.address).stdout
    )
    assert device.infer(MODEL, image, DEADLINE_S, ON_EDGE).prediction == before.prediction
    assert move_between(yard, hall).num_staying == 0
    wait_for(device, hall, "in use")
    site.allow("device", "yard", "client")
    wait_until(
        lambda: all(one.name != "yard" for one in device.status().edges), "the end of the trust"
    )
    assert move_between(hall, yard, wait_s=0.0).staying == ("device",)
    wait_for(device, yard, UNTRUSTED)


@pytest.mark.live
def test_a_move_that_cannot_work_redirects_nobody(site: Site, digits_model: Path) -> None:
    hall = site.start("hall", digits_model)
    other = site.start("yard", site.part(digits_model, MODEL, "int8"))
    for source, target, reason in ((hall, hall, "two edges"), (hall, other, "the same release")):
        with pytest.raises(DrlctlError, match=reason):
            move_between(source, target)
        assert site.connect(source).status().moved_to is None


@pytest.mark.long
@pytest.mark.live
def test_a_device_finds_the_edges_that_it_trusts(site: Site, digits_model: Path) -> None:
    """By multicast on the loopback interface. It starts with no address."""
    pytest.importorskip("zeroconf", reason="needs the extra mdns")
    site.allow("device", "hall", "edge")
    hall, yard = (site.start(name, digits_model, announce=True) for name in ("hall", "yard"))
    device = site.connect(site.start("device", digits_model, discover=True))
    wait_for(device, hall, "in use")
    wait_for(device, yard, UNTRUSTED)
    site.allow("device", "yard", "edge")
    wait_for(device, yard, "in use")
    hall.stop()
    wait_for(device, hall, SILENT)
    assert (
        device.infer(
            MODEL, load_examples(digits_model, "test").images[0], DEADLINE_S, ON_EDGE
        ).status
        == "ok"
    )
