"""The events of an environment, in a binary heap, and the timers of its nodes, in a tree.

Events at the same time keep the order in which they were scheduled.

`SimState` is the state of one simulated environment (state.py). A `request` is an index into
`sim.requests`, whose slots are reused. `sim.events` is the heap from index 1 on, and index 0 holds
the event that is being handled. `sim.timers` has one timer for each node in its second half. Each
parent is a copy of its earlier child, so index 1 is the earliest.
"""

from __future__ import annotations

from drlctl.envs.simulation.compiled import attempts
from drlctl.envs.simulation.compiled.state import NONE, ScheduledEvent, SimState


def use(sim: SimState, request: int) -> None:
    """Count one more reference to a request."""
    if request != NONE:
        sim.requests[request].num_users += 1


def release(sim: SimState, request: int) -> None:
    """Drop one reference to a request.

    After the last one, its slot joins the linked list of free slots.
    """
    if request == NONE:
        return
    released = sim.requests[request]
    released.num_users -= 1
    if not released.num_users:
        attempts.free_all(sim, released)
        released.following = sim.env.first_free
        sim.env.first_free = request


def set_timer(sim: SimState, node: int, what: int, at_s: float) -> None:
    """Replace the timer of a node.

    `what` is the timer's kind. Of two at the same time, the smaller kind comes first.
    """
    timers = sim.timers
    place = len(timers) // 2 + node
    timer = timers[place]
    if timer.at_s == at_s and timer.what == what:
        return

    timer.at_s = at_s
    timer.what = what
    timer.node = node
    while place > 1:
        place //= 2
        left = timers[2 * place]
        right = timers[2 * place + 1]
        is_right = right.at_s < left.at_s or (right.at_s == left.at_s and right.what < left.what)
        timers[place] = timers[2 * place + is_right]


def schedule(sim: SimState, kind: int, hop: int, request: int, at_s: float) -> ScheduledEvent:
    """Add an event on `hop`, the index of a link.

    The caller may set further fields of the result until it adds the next.
    """
    env = sim.env
    events = sim.events
    env.num_events += 1
    env.num_scheduled += 1
    place = env.num_events
    while place > 1 and events[place // 2].at_s > at_s:
        events[place] = events[place // 2]
        place //= 2

    event = events[place]
    event.at_s = at_s
    event.order = env.num_scheduled
    event.kind = kind
    event.hop = hop
    event.request = request
    event.transfer = NONE  # it neither carries nor acknowledges a payload
    use(sim, request)
    return event


def take_event(sim: SimState) -> ScheduledEvent:
    """Remove the first event.

    The result is valid until the next call, and the caller releases its request.
    """
    env = sim.env
    events = sim.events
    events[0] = events[1]
    last = events[env.num_events]
    env.num_events -= 1
    place = 1
    while 2 * place <= env.num_events:
        child = 2 * place
        if child < env.num_events and _is_before(events[child + 1], events[child]):
            child += 1
        if _is_before(last, events[child]):
            break
        events[place] = events[child]
        place = child

    if env.num_events:
        events[place] = last
    return events[0]


def _is_before(one: ScheduledEvent, other: ScheduledEvent) -> bool:
    return one.at_s < other.at_s or (one.at_s == other.at_s and one.order < other.order)
