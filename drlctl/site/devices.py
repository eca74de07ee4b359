"""The devices of a site as live systems, for commands on the controller's host.

drlctl/site/player.py is the other end.

`drlctl evaluate --site` uses this module to run episodes on real devices. An order asks a device
for its status, or to load an episode, play it whole, or take one step of it. A call is the message
that carries an order, or a part of a large one. An order takes this way, and its reply comes back
on it:
    SiteDevice > DeviceLine > the controller (relay.py) > the device (follower.py, calls.py)
    > EpisodePlayer (player.py)
"""

from __future__ import annotations

import contextlib
import logging
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from msgspec.structs import replace

from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.heuristics.selection import Static
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.rollout import EvaluatedPolicy, PlayedEpisode
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.pairing import ProfiledScenario
from drlctl.envs.system import SystemStep
from drlctl.envs.workload import BackgroundConfig, draw_requests
from drlctl.runtime.artifacts.examples import EXAMPLES_NAME, load_sample, save_examples
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.config.factories import identify_code
from drlctl.runtime.errors import DrlctlError, InvalidInput, SystemFailure
from drlctl.runtime.messages import Decision, DeviceCall, DeviceReply, StatusQuery, StatusReport
from drlctl.runtime.transport.session import Session, make_session_ids
from drlctl.runtime.transport.sockets import Context
from drlctl.site.local_nodes import format_controller_address
from drlctl.site.player import (
    MAX_BYTES,
    SPLIT,
    DeviceOrder,
    LoadEpisode,
    PlayEpisode,
    StepEpisode,
    pack_value,
    unpack_value,
)

log = logging.getLogger(__name__)

PART_BYTES = 256 << 10
"""Orders travel in parts of this size, so that responses do not wait long behind them."""
PATIENCE_S = 120.0
"""Longest wait for a reply, beyond the length of an episode.

It outlasts usual outages of a mobile link.
"""
BRIEF_S = 20.0
"""Longest wait for a device that may be gone."""


class DeviceLine:
    """Calls to one device, through the controller of the site in this folder.

    Call `close` at the end. Raises InvalidConfig.
    """

    def __init__(self, site: Path, name: str) -> None:
        self._name = name
        address = format_controller_address(site)
        self._context = Context(str(site / "keys"))
        self._session = Session(self._context, address)
        self._ids = make_session_ids()
        self._caller = next(self._ids)
        """A random number in all calls of this line, which tells them from those of other commands.
        """

    def call(self, order: DeviceOrder, kind: Any = None, timeout_s: float = PATIENCE_S) -> Any:
        """Send an order, and return the reply, which has the type `kind`.

        Raises SystemFailure with the device's name.
        """
        data = pack_value(order)
        try:
            for start in range(0, len(data), PART_BYTES):
                end = start + PART_BYTES
                call = DeviceCall(
                    request_id=next(self._ids),
                    device=self._name,
                    caller=self._caller,
                    has_more=end < len(data),
                )
                reply, tensors = self._session.ask(call, DeviceReply, timeout_s, data[start:end])
                if reply.error:
                    raise SystemFailure(reply.error)
            return unpack_value(b"".join(tensor.tobytes() for tensor in tensors), kind)
        except DrlctlError as exc:
            raise SystemFailure(
                f"device {self._name}, called through the controller: {exc}"
            ) from exc

    def close(self) -> None:
        """Close the connection. Safe to call twice."""
        self._session.close()
        self._context.close()


def ask_status(site: Path, name: str) -> StatusReport:
    """The status of a site's device.

    Raises SystemFailure if the device or the controller is not reached.
    """
    with contextlib.closing(DeviceLine(site, name)) as line:
        report: StatusReport = line.call(StatusQuery(request_id=0), StatusReport, BRIEF_S)
    return report


class SiteDevice:
    """Runs episodes on the device `name`, with the requests of the scenario's device `index`.

    It is a `DistantSystem`.

    With `delegate`, the device runs the policy itself. With `reset` and `execute`, the caller
    decides each request from this host. The requests carry the examples in `model_dir`. Heuristics
    choose among `candidates`.
    `waits`: whether the workload waits for a late decision.
    """

    def __init__(
        self,
        site: Path,
        name: str,
        pair: ProfiledScenario,
        model_dir: Path,
        candidates: Sequence[Decision],
        *,
        index: int = 0,
        waits: bool = False,
    ) -> None:
        self.other_devices: Sequence[SiteDevice] = ()
        """Devices that play the same episodes. Closing this one closes them."""
        # The applications are the background.
        self._scenario = replace(pair.scenario, background=BackgroundConfig())
        self._profile = pair.profile
        self._model_dir = model_dir
        self._decisions = build_cost_model(pair.profile, pair.scenario)
        self._action_set = self._decisions.restrict(candidates)
        self._index = index
        self._waits = waits
        self._loaded_seed: int | None = None
        self._timeout_s = PATIENCE_S
        self._line = DeviceLine(site, name)

    def load(self, seed: int) -> None:
        """Send the device the requests of an episode, unless it has them.

        Raises InvalidInput if their inputs are too large.
        """
        if seed == self._loaded_seed:
            return
        sample = load_sample(self._model_dir, SPLIT)
        requests = draw_requests(self._scenario.workload, seed, len(sample.labels), self._index)
        used, example = np.unique(requests.example, return_inverse=True)
        with tempfile.TemporaryDirectory() as folder:
            save_examples(Path(folder), {SPLIT: sample.select_rows(used)}, {SPLIT: {}})
            examples = Path(folder, EXAMPLES_NAME).read_bytes()

        if len(examples) > MAX_BYTES:
            raise InvalidInput(
                f"an episode has {len(examples)} bytes of inputs, and a device takes {MAX_BYTES};"
                " give it fewer requests"
            )

        order = LoadEpisode(
            scenario=self._scenario,
            profile=self._profile,
            manifest=load_manifest(self._model_dir),
            examples=examples,
            arrival_s=requests.arrival_s.tolist(),
            example=example.tolist(),
            waits=self._waits,
        )
        self._call(order)
        self._loaded_seed = seed
        self._timeout_s = PATIENCE_S + order.arrival_s[-1]

    def delegate(self, policy: EvaluatedPolicy, seed: int) -> PlayedEpisode | None:
        """Let the device play an episode.

        None if the device may not run this policy; the policy must then decide on this host.
        """
        order = PlayEpisode(
            seed=seed,
            policy=policy.name,
            decisions=self._decisions,
            action_set=self._action_set,
            device=self._index,
        )
        if isinstance(policy, Static):
            order = replace(order, policy=policy.decision)
        elif isinstance(policy, BundlePolicy):
            order = replace(order, policy=policy.bundle.files)
        # None stands for the queue price, with the factors of `action_set`.
        elif isinstance(policy, QueuePrice):
            order = replace(order, policy=None, action_set=policy.cost_model)
        else:
            order = replace(order, policy=identify_code(policy.name))

        self.load(seed)
        played: PlayedEpisode | None = self._call(order, PlayedEpisode | None)
        if played is None:
            log.warning(
                "%s decides from this host, over the network; `drlctl join --allow-policy POLICY`"
                " lets a device run it",
                policy.name,
            )
        return played

    def reset(self, seed: int) -> SystemStep:
        """Start an episode in which the caller decides."""
        self.load(seed)
        return self._step(seed)

    def execute(self, decision: Decision) -> SystemStep:
        """Carry out a decision, and wait for the next request or the end of the episode."""
        return self._step(decision)

    def close(self) -> None:
        """Let the devices forget their episodes. Further calls do nothing."""
        for device in self.other_devices:
            device.close()
        if self._loaded_seed is not None:  # the order None makes the device forget its episode
            self._loaded_seed = None
            # A device that is not reached forgets it at its next call.
            with contextlib.suppress(SystemFailure):
                self._line.call(None, None, BRIEF_S)
        self._line.close()

    def _step(self, action: int | Decision) -> SystemStep:
        return self._call(StepEpisode(action), SystemStep)

    def _call(self, order: DeviceOrder, kind: Any = None) -> Any:
        try:
            return self._line.call(order, kind, self._timeout_s)
        except SystemFailure:
            self._loaded_seed = None  # a device forgets its episode after an error
            raise
