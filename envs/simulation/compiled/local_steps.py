"""The rounds of a training job on the device, as in envs/simulation/event_driven/job.py.

    weights arrive --> tau local steps --> update on the uplink --> wait for the other clients
                   --> aggregation --> weights to the device

Requests interrupt local steps, as on the nodes (runtime/training/worker.py), so local steps never
delay requests on the device. The update waits on the uplink like any payload. The weights and the
responses to requests do not delay each other. The job ends with the last arrival.

The simulator's loop calls one function for each of three events. `SimState` is the state of one
environment (state.py), and `env.steps` that of its job, which ends at `steps.last_s`. TRAINER is
the index of the device that trains, and also of its uplink.
"""

from __future__ import annotations

import math

from drlctl.envs.simulation.compiled import hops, workers
from drlctl.envs.simulation.compiled.events import schedule
from drlctl.envs.simulation.compiled.state import (
    AGGREGATION,
    NONE,
    TRAINER,
    UPDATE_ACK,
    WEIGHTS,
    SimState,
)


def on_weights(sim: SimState) -> None:
    """Begin a round.

    Its local steps take `steps.work_s`, and start once the device has ended the jobs that it runs.
    """
    env = sim.env
    env.steps.has_begun = True
    workers.resume_steps(env, env.steps.work_s, workers.find_idle_at_s(sim, TRAINER))


def on_steps_done(sim: SimState) -> None:
    """Send the update.

    The aggregation begins when it and those of the other clients (`others_at_s`) have arrived.
    """
    env = sim.env
    steps = env.steps
    steps.done_at_s = math.inf
    steps.left_s = 0.0
    if env.now_s <= steps.last_s:
        uplink = sim.hops[TRAINER]
        steps.transfer = hops.expect_ack(sim, TRAINER, steps.up_bytes)
        arrives_at_s = hops.queue_payload(sim, uplink.up, steps.up_bytes, NONE, env.now_s)
        schedule(
            sim, UPDATE_ACK, TRAINER, NONE, arrives_at_s + uplink.up.line.delay_s
        ).transfer = steps.transfer
        schedule(
            sim,
            AGGREGATION,
            TRAINER,
            NONE,
            max(arrives_at_s, steps.others_at_s) + steps.aggregation_s,
        )


def on_aggregation(sim: SimState) -> None:
    """Send the new weights, and stop the loop with `is_aggregated`.

    The loop's caller then sets `work_s` for the next round.
    """
    env = sim.env
    steps = env.steps
    if env.now_s <= steps.last_s:
        steps.is_aggregated = True
        steps.lands_at_s = hops.queue_payload(sim, steps.down, steps.down_bytes, NONE, env.now_s)
        schedule(sim, WEIGHTS, TRAINER, NONE, steps.lands_at_s)
