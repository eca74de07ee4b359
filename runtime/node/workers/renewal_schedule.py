"""When a node may start a new worker process to bring back an accelerator."""

from __future__ import annotations

import math

FIRST_PAUSE_S = 2.0
LONGEST_PAUSE_S = 20.0
"""The pause while a provider does not start. A try is cheap, and a late driver is found soon."""
LONGEST_RELOAD_PAUSE_S = 600.0
"""The pause while each new process loads all models, only to lose its accelerator again."""


class _Backoff:
    """A pause that doubles up to a limit. It begins anew after twice that time without a use."""

    def __init__(self, longest_s: float) -> None:
        self._longest_s = longest_s
        self._pause_s = 0.0
        self._used_at_s = -math.inf

    def take_pause_s(self, at_s: float) -> float:
        is_repeated = at_s < self._used_at_s + 2 * self._longest_s
        self._pause_s = min(2 * self._pause_s, self._longest_s) if is_repeated else FIRST_PAUSE_S
        self._used_at_s = at_s
        return self._pause_s


class RenewalSchedule:
    """Allows one attempt at a time, with growing pauses between them."""

    def __init__(self) -> None:
        self._next_at_s = -math.inf
        self._tries = _Backoff(LONGEST_PAUSE_S)
        self._reloads = _Backoff(LONGEST_RELOAD_PAUSE_S)

    def begin(self, at_s: float) -> bool:
        """Begin an attempt if one may begin now, and tell whether it has."""
        if at_s < self._next_at_s:
            return False
        self._next_at_s = math.inf
        return True

    def end(self, at_s: float, *, has_reloaded: bool) -> None:
        """The attempt has ended. `has_reloaded`: whether it went on to load the models."""
        backoff = self._reloads if has_reloaded else self._tries
        self._next_at_s = at_s + backoff.take_pause_s(at_s)
