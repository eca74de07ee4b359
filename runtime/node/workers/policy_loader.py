"""The thread of a device that verifies the bundles of its controller, and writes the one in use to disk."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.errors import DrlctlError
from drlctl.runtime.host.job_thread import JobThread
from drlctl.runtime.protocol.events import LoadPolicy, PolicyLoaded, PolicySaved, SavePolicy
from drlctl.runtime.protocol.policy import PolicyStore


class PolicyLoader(JobThread[LoadPolicy | SavePolicy, PolicyLoaded | PolicySaved]):
    """Performs instructions about policies for a device with these models. `store`: None in a process that cannot run policies."""

    def __init__(self, store: PolicyStore | None, models: Sequence[Manifest], wake: Callable[[], None]) -> None:
        super().__init__("policies", lambda job: self._load(job) if isinstance(job, LoadPolicy) else self._save(job), wake)
        self._store = store
        self._models = models

    def _load(self, job: LoadPolicy) -> PolicyLoaded:
        policy = None
        error = ""
        try:
            if self._store is None:
                error = "this process has no policies: start the device with `drlctl node`"
            else:
                policy = self._store.load(job.ref, job.files, self._models)
        except Exception as exc:  # noqa: BLE001  # whatever the files contain, the device goes on with the policy that it has
            error = str(exc) if isinstance(exc, DrlctlError) else f"{type(exc).__name__}: {exc}"
        return PolicyLoaded(ref=job.ref, policy=policy, error=error, at_s=time.perf_counter())

    def _save(self, job: SavePolicy) -> PolicySaved:
        try:
            if self._store is not None:
                self._store.save(job.policy)
        except OSError as exc:
            return PolicySaved(error=str(exc), at_s=time.perf_counter())
        return PolicySaved(at_s=time.perf_counter())
