"""The learned policies of a device: the one in use, and a candidate during its trial.

    Rollout --> BundleQuery --> BundleFound --> LoadPolicy --> PolicyLoaded --> in use --> SavePolicy

The policy in use decides until the next one is ready, so a change loses no request. A bundle that cannot be used changes nothing.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from drlctl.runtime.messages import BundleFound, BundleQuery, PolicyRef, Rollout
from drlctl.runtime.messages.policies import MAX_ERROR_CHARS, MAX_TURN_REQUESTS
from drlctl.runtime.protocol.events import Instruction, LoadPolicy, Note, PolicyLoaded, PolicySaved, SavePolicy, Send
from drlctl.runtime.protocol.policy import DevicePolicy
from drlctl.runtime.transport.codecs.payload import Payload

RETRY_S, LONGEST_RETRY_S = 10.0, 300.0
"""A missing or refused bundle is asked for again after a pause that doubles between these. It may be signed or trusted by then."""


@dataclass(slots=True)
class _Wanted:
    """A policy of the controller's rollout, on its way to being ready."""

    policy: DevicePolicy | None = None
    files: tuple[bytes, ...] | None = None
    """Set from their arrival until they are verified or refused."""
    error: str = ""
    ask_at_s: float = 0.0
    pause_s: float = RETRY_S


class Assigned(NamedTuple):
    """The policy for one request."""

    policy: DevicePolicy
    turn: int | None
    """The number of the turn, during a trial."""


class Policies:
    """Follows the rollouts of the controller at the address `controller`. `present`: the policy with which the device starts."""

    def __init__(self, controller: bytes, present: DevicePolicy | None) -> None:
        self.present = self._saved = present
        self._controller = controller
        self._rollout = Rollout(present=present.ref if present is not None else None)
        self._wanted = {present.ref: _Wanted(present)} if present is not None else {}
        self._num_in_turn = 0
        self._is_busy = False
        """Whether a policy is being loaded or saved. There is one such job at a time, whatever the controller sends."""

    def assign(self, model: str) -> Assigned | None:
        """The policy for the next request; None if the device has none for this model."""
        present = self.present
        if present is None or present.model != model:
            return None
        turn = self._rollout.turn
        if turn is None or self._num_in_turn >= MAX_TURN_REQUESTS or present.ref != self._rollout.present:
            return Assigned(present, None)
        candidate = self._ready(self._rollout.candidate)
        if candidate is None:
            return Assigned(present, None)
        self._num_in_turn += 1
        return Assigned(candidate if turn.is_candidates else present, turn.number)

    @property
    def held(self) -> list[DevicePolicy]:
        """The policy in use, then the others that are ready."""
        others = [each.policy for each in self._wanted.values() if each.policy is not None and each.policy is not self.present]
        return others if self.present is None else [self.present, *others]

    @property
    def error(self) -> str:
        """Why a policy of the rollout cannot be used; empty if nothing is known against any."""
        return next((each.error for each in self._wanted.values() if each.error), "")

    def _ready(self, ref: PolicyRef | None) -> DevicePolicy | None:
        return self._wanted[ref].policy if ref is not None else None

    # ------------------------------------------------------------ events

    def on_rollout(self, rollout: Rollout, at_s: float) -> list[Instruction]:
        """The controller has named its policies. It does so after each report, so what is missing is asked for again."""
        if rollout.turn != self._rollout.turn:
            self._num_in_turn = 0
        self._rollout = rollout
        known = self._wanted | ({self.present.ref: _Wanted(self.present)} if self.present is not None else {})
        self._wanted = {ref: known.get(ref) or _Wanted() for ref in (rollout.present, rollout.candidate) if ref is not None}
        return self._go_on(at_s)

    def on_found(self, found: BundleFound, payload: Payload, at_s: float) -> list[Instruction]:
        """The files of a bundle have arrived."""
        for ref, wanted in self._wanted.items():
            if ref.digest == found.digest and wanted.policy is None and wanted.files is None:
                wanted.files = tuple(map(bytes, payload.frames))
        return self._go_on(at_s)

    def on_loaded(self, event: PolicyLoaded) -> list[Instruction]:
        """A bundle was verified or refused."""
        self._is_busy = False
        out: list[Instruction] = []
        if (wanted := self._wanted.get(event.ref)) is not None:
            error = event.error[:MAX_ERROR_CHARS]
            if error and error != wanted.error:
                out.append(Note(text="a bundle is refused", details={"digest": event.ref.digest[:12], "reason": error}, level="warning"))
            wanted.files = None
            wanted.policy = event.policy
            wanted.error = error
        return out + self._go_on(event.at_s)

    def on_saved(self, event: PolicySaved) -> list[Instruction]:
        """The policy in use was written to disk, or could not be."""
        self._is_busy = False
        note = Note(text="the policy is not kept for the next start", details={"reason": event.error}, level="warning")
        return [*([note] if event.error else []), *self._go_on(event.at_s)]

    def _go_on(self, at_s: float) -> list[Instruction]:
        out = self._swap()
        for ref, wanted in self._wanted.items():
            if wanted.files is not None and not self._is_busy:
                self._is_busy = True
                out.append(LoadPolicy(ref=ref, files=wanted.files))
            elif wanted.files is None and wanted.policy is None and at_s >= wanted.ask_at_s:
                wanted.ask_at_s = at_s + wanted.pause_s
                wanted.pause_s = min(2 * wanted.pause_s, LONGEST_RETRY_S)
                out.append(Send(target="controller", peer=self._controller, message=BundleQuery(digest=ref.digest)))
        if self._saved is not self.present and not self._is_busy:
            self._is_busy = True
            self._saved = self.present
            out.append(SavePolicy(policy=self.present))
        return out

    def _swap(self) -> list[Instruction]:
        """Use the rollout's policy as soon as it is ready."""
        ref = self._rollout.present
        policy = self._ready(ref)
        if policy is self.present or (ref is not None and policy is None):
            return []
        self.present = policy
        if ref is None:
            return [Note(text="the device asks its controller for each decision")]
        return [Note(text="the device decides with a bundle", details={"digest": ref.digest[:12]})]
