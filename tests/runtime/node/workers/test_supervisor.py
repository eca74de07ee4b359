"""A worker process with other settings takes over, and no job is lost."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.core.topology import TierConfig, Topology
from drlctl.runtime.errors import SystemFailure
from drlctl.runtime.node.workers import supervisor
from drlctl.runtime.node.workers.channel import CallReply, Trial
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from tests.support.live.node_thread import one_model_config, serving

pytestmark = pytest.mark.live


@pytest.mark.parametrize("fits_twice", [True, False])
@pytest.mark.parametrize("works", [True, False])
def test_jobs_go_on_while_a_process_with_other_settings_takes_over_or_fails(
    digits_model: Path, monkeypatch: pytest.MonkeyPatch, *, fits_twice: bool, works: bool
) -> None:
    config = one_model_config(digits_model, Topology(device=TierConfig(cores=1)))
    wanted = replace(config, topology=Topology(device=TierConfig(cores=3)))
    manifest = load_manifest(digits_model)
    image = np.zeros(manifest.inputs[0].shape, manifest.inputs[0].dtype)
    call = supervisor.WorkerHandle.call

    def fail_with_new_settings(child, asked, *arguments):
        if isinstance(asked, Trial) and child is workers._successor and not works:
            return CallReply(error="no such GPU")
        return call(child, asked, *arguments)

    monkeypatch.setattr(supervisor.WorkerHandle, "call", fail_with_new_settings)
    monkeypatch.setattr(supervisor, "read_free_memory_bytes", lambda: 1 << 40 if fits_twice else -1)
    with (
        serving(config) as node,
        Context() as context,
        Session(context, node.address) as session,
        ThreadPoolExecutor(1) as thread,
    ):
        workers = node._workers
        first = workers._child
        statuses = {session.infer(manifest.model, image, 60.0).status}
        changing = thread.submit(workers.configure, wanted, None)
        while not changing.done():
            statuses.add(session.infer(manifest.model, image, 60.0).status)
        statuses.add(session.infer(manifest.model, image, 60.0).status)

        assert statuses == {"ok"}
        assert workers.describe_health() == ""
        assert (workers._child is first) == (fits_twice and not works)
        assert (2 in workers._child.slots) == works
    if not works:
        with pytest.raises(SystemFailure, match="with these settings: no such GPU"):
            changing.result()
