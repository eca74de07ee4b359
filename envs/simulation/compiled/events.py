"""The events of an environment, in a binary heap. Events at the same time keep the order in which they were scheduled."""

from __future__ import annotations

from drlctl.envs.simulation.compiled.state import ScheduledEvent, SimulatedRequest, World


def request_of(world: World, number: int) -> SimulatedRequest:
    """The request with this number."""
    return world.requests[number & (len(world.requests) - 1)]


def schedule(world: World, kind: int, hop: int, request: int, at_s: float) -> ScheduledEvent:
    """Add an event. The caller may set further fields of the result until it adds the next."""
    env = world.env
    events = world.events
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
    event.transfer = -1
    return event


def take_event(world: World) -> ScheduledEvent:
    """Remove the first event. The result is valid until the next call."""
    env = world.env
    events = world.events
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
