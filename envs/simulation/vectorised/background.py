"""The background load on the edge, computed exactly without a loop over its jobs.

All background jobs take m seconds, so their end times have a closed form.  Let b_i be the arrival of job i, and

    alone(j) = max over i < j of (b_i + (j - i) m)        the end of the first j jobs if the edge had no other work

If the edge finishes all work that arrived before job i at time f, it finishes jobs i..j-1 at

    max(f + (j - i) m, alone(j))                          (Lindley's recursion, unrolled)

This needs f >= alone(i), which always holds because the device's requests only delay jobs.  Subtracting the jobs' own time, f - i m, gives
max(f - i m, alone(j) - j m).  That is a queue of the device's requests alone, whose arrivals wait until alone(j).
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

_BUCKETS_PER_JOB = 4


class Background:
    """The background jobs of P pooled episodes, for N environments.  `arrivals_s`: rising arrays, one per episode."""

    def __init__(self, arrivals_s: Sequence[np.ndarray], service_s: float) -> None:
        self.service_s = service_s
        num = len(arrivals_s)
        most = max(len(times) for times in arrivals_s)
        self._last_s = max((float(times[-1]) for times in arrivals_s if len(times)), default=0.0)
        self._width = most + 1
        padded = np.full((num, self._width), np.inf)
        for row, times in zip(padded, arrivals_s, strict=True):
            row[: len(times)] = times
        index = np.arange(most)
        alone_s = np.full((num, self._width), -np.inf)
        alone_s[:, 1:] = np.maximum.accumulate(padded[:, :most] - index * service_s, axis=1) + (index + 1) * service_s
        self._arrival_s = padded.ravel()
        self._work_and_alone_s = np.stack([np.tile(np.arange(self._width) * service_s, num), alone_s.ravel()], axis=1)
        self._make_buckets(arrivals_s)
        self.select(np.zeros(1, dtype=np.int64))

    def _make_buckets(self, arrivals_s: Sequence[np.ndarray]) -> None:
        """Tabulate the number of jobs before equally spaced times, from which a lookup needs only a few further steps."""
        self._num_buckets = _BUCKETS_PER_JOB * self._width
        self._buckets_per_s = self._num_buckets / (self._last_s + 1.0)
        edges_s = np.arange(self._num_buckets + 1) / self._buckets_per_s
        before = np.array([times.searchsorted(edges_s - 1e-9) for times in arrivals_s])  # 1e-9: rounding must not skip a job
        self._walk = int(np.diff(before, axis=1).max())
        self._before = (before + (np.arange(len(before)) * self._width)[:, None]).ravel()

    def select(self, episodes: np.ndarray) -> None:
        """Use the jobs of pooled episode `episodes[n]` in environment n from now on."""
        self._bucket_first = episodes * (self._num_buckets + 1)

    def by(self, at_s: np.ndarray, envs: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Work of the jobs that arrived by times `at_s` >= 0, and the time at which the edge alone would finish them; seconds [n].

        The second is -inf if no job has arrived.
        """
        job = (np.minimum(at_s, self._last_s) * self._buckets_per_s).astype(np.int64)
        job += self._bucket_first[envs]
        job = self._before[job]
        for _ in range(self._walk):
            arrived = self._arrival_s[job] <= at_s
            if not np.count_nonzero(arrived):
                break
            job += arrived
        work_s, alone_s = self._work_and_alone_s.take(job, axis=0).T
        return work_s, alone_s

    def work_by(self, at_s: np.ndarray) -> np.ndarray:
        """Seconds of work that arrived in all P episodes by times `at_s` [P, R]."""
        rows = zip(self._arrival_s.reshape(-1, self._width), at_s, strict=True)
        return self.service_s * np.array([times.searchsorted(instants, side="right") for times, instants in rows])
