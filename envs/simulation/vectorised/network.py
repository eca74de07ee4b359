"""The path of requests through device, uplink, edge, wan and cloud, in N environments at once.

    decided --> device CPU --> uplink --> edge CPU --> wan --> cloud CPU --> wan down --> uplink down --> answer
                (p > 0)        (p < end)  (p < q)      (q < end)

Each of the five resources serves requests in the order of their arrival, and no resource affects an earlier one.  So the simulation is
exact if it advances one resource after another: all payloads that join the uplink before time t determine all arrivals at the edge before
t, and so on.  A request is in the list of the resource that it will reach next.

The rules are those of runtime/protocol.  Each resource refuses requests that it does not expect to be answered in time
(runtime/protocol/admission.py).  Durations are known here, so a request that is not refused is late only because of jitter.

A training job (envs/simulation/vectorised/job.py) shares the device and the uplink.  The end of a round affects the next one, so the uplink
is simulated from one update to the next.

Two simplifications: results do not queue on their way back, because they are small.  The overhead of each link (profile.Overheads) counts
half before sending and half after the result.
"""

from __future__ import annotations

import numpy as np

from drlctl.envs.simulation.vectorised.device import Devices
from drlctl.envs.simulation.vectorised.episodes import RunningEpisodes
from drlctl.envs.simulation.vectorised.job import NEVER, JobRun
from drlctl.envs.simulation.vectorised.links import LinkPace
from drlctl.envs.simulation.vectorised.queueing import Line
from drlctl.envs.simulation.vectorised.radio import Radios
from drlctl.envs.simulation.vectorised.rows import NOTHING, RequestTable, TableRow, WaitingList
from drlctl.envs.simulation.vectorised.setup import Setup
from drlctl.runtime.energy.radio import LONGEST_IDLE_S
from drlctl.runtime.messages import TauSpec
from drlctl.runtime.protocol.admission import longest_wait_s

Served = tuple[np.ndarray, np.ndarray]
"""Requests that a resource served, and their arrival times: at the next node for links, at the node itself for processors.

They are in the order of service in each environment.
"""

NONE_SERVED: Served = (NOTHING, np.empty(0))


class Network:
    """The queues of N environments."""

    def __init__(self, setup: Setup, num_envs: int) -> None:
        self._setup = setup
        self.requests = RequestTable(setup.scenario.workload.num_requests, num_envs)
        self._busy = np.zeros((7, num_envs))
        # end of the work of each resource: for links also in bytes (envs/simulation/vectorised/links.py), for the edge without the time of
        # background jobs (envs/simulation/vectorised/background.py)
        self._uplink_busy_s, self._edge_busy_s, self._wan_busy_s, self._cloud_busy_s = self._busy[:4]
        self._uplink_busy, self._wan_busy = self._busy[4:6]
        self._to_uplink, self._to_edge, self._to_wan, self._to_cloud = self._lists = [WaitingList(self.requests) for _ in range(4)]
        states = setup.scenario.topology.radio_power.radio_states
        self.radios = Radios(states, self.requests, self._busy[6]) if states.has_memory else None
        if self.radios is not None:
            self._lists += [self.radios.payloads, self.radios.answers]
        self.job = JobRun(setup.job, num_envs) if setup.job is not None else None
        self.device = Devices(setup, self.requests, self._to_uplink, self.job)

    def start(self, episodes: RunningEpisodes, tau: TauSpec | None) -> None:
        """Start episodes with empty queues.  `tau` as for JobRun."""
        self._episodes = episodes
        self._busy[:] = 0.0
        if self.radios is not None:
            self.radios.free_at_s[:] = -LONGEST_IDLE_S
        self.device.start(episodes)
        if self.job is not None:
            self.job.start(episodes.last_s, tau)
        for waiting in self._lists:
            waiting.clear()

    # ------------------------------------------------------------ up to the cloud

    def advance(self, until_s: np.ndarray) -> tuple[Served, Served, Served, Served]:
        """Simulate up to `until_s` [N].  Returns the requests that uplink, edge, wan and cloud served."""
        on_uplink = self._send_up(*self._to_uplink.due(until_s)) if self.job is None else self._share_uplink(self.job, until_s)
        return on_uplink, *self._above(until_s)

    def advance_requests(self, until_s: np.ndarray) -> None:
        """Simulate the requests alone, without the training job.  Call it between `save` and `restore`."""
        self._send_up(*self._to_uplink.due(until_s))
        self._above(until_s)

    def _share_uplink(self, job: JobRun, until_s: np.ndarray) -> Served:
        """Send requests and the job's updates in the order in which they join the uplink's queue."""
        reached = []
        while True:
            job.compute(until_s, self.device.busy_s)
            reached.append(self._send_up(*self._to_uplink.due(np.minimum(until_s, job.handed_s))))
            updating = ((job.handed_s <= until_s) & (job.handed_s < NEVER)).nonzero()[0]
            if len(updating) == 0:
                return _joined(reached)
            self._send_update(job, updating)

    def _send_update(self, job: JobRun, envs: np.ndarray) -> None:
        setup = self._setup
        up = self._episodes.paces["uplink", "up"]
        down = self._episodes.paces["uplink", "down"]
        handed_s = job.handed_s[envs]
        end = np.maximum(up.bytes_by(handed_s, envs), self._uplink_busy[envs]) + job.up_bytes
        sent_s = up.time_of(end, envs)
        sending_s = sent_s - np.maximum(handed_s, self._uplink_busy_s[envs])
        self._uplink_busy[envs] = end
        self._uplink_busy_s[envs] = sent_s
        aggregated_s = sent_s + setup.uplink.delay_s + job.job.aggregation_s
        landed_s = down.time_of(down.bytes_by(aggregated_s, envs) + job.job.down_bytes, envs) + setup.uplink.delay_s
        job.sent(envs, sending_s, sent_s + 2 * setup.uplink.delay_s, aggregated_s, landed_s)

    def _above(self, until_s: np.ndarray) -> tuple[Served, Served, Served]:
        """Simulate edge, wan and cloud, and then the radios, which also receive the answers."""
        at_edge = self._compute_at_edge(*self._to_edge.due(until_s))
        on_wan = self._send_on(*self._to_wan.due(until_s))
        at_cloud = self._compute_in_cloud(*self._to_cloud.due(until_s))
        if self.radios is not None:
            self.radios.advance(until_s)
        return at_edge, on_wan, at_cloud

    def _line_up(self, due: np.ndarray, at_s: np.ndarray) -> tuple[np.ndarray, np.ndarray, Line]:
        line = Line(due & self.requests.env_mask, at_s)
        return due[line.order], at_s[line.order], line

    def _send_up(self, due: np.ndarray, handed_s: np.ndarray) -> Served:
        if len(due) == 0:
            return NONE_SERVED
        setup = self._setup
        table = self.requests.table
        due, handed_s, line = self._line_up(due, handed_s)
        edge_s, cloud_s, on_edge, goes_on, num_bytes, _, flight_s = table[TableRow.edge_s : TableRow.uplink_flight_s + 1].take(due, axis=1)
        expires_s = table[TableRow.expires_s][due] - setup.base_s / 2
        at_s = handed_s - setup.uplink_half_s
        above_s = edge_s + cloud_s + 2 * setup.uplink.delay_s + 2 * setup.wan.delay_s * goes_on
        pace = self._episodes.paces["uplink", "up"]
        latest = _latest_start(pace, line.servers, at_s, num_bytes, expires_s - above_s)
        sent_s, sending_s, sent = _send(pace, line, handed_s, num_bytes, latest, self._uplink_busy, self._uplink_busy_s)
        if not sent.all():
            refused = due[~sent]
            table[TableRow.unsent_bytes][refused] = table[TableRow.sent_bytes][refused]
            table[TableRow.sent_bytes][refused] = 0.0
            self._refuse(refused, at_s[~sent])
            due, sent_s, sending_s, on_edge, flight_s, expires_s = (
                values[sent] for values in (due, sent_s, sending_s, on_edge, flight_s, expires_s)
            )
        lands_s = sent_s + flight_s
        table[TableRow.sending_s][due] = sending_s
        if self.radios is not None:
            self.radios.payloads.add(due, handed_s[sent])
        table[TableRow.edge_expires_s][due] = expires_s + flight_s - 2 * setup.uplink.delay_s
        table[TableRow.edge_end_s][due] = lands_s
        computes = on_edge > 0
        self._to_edge.add(due[computes], lands_s[computes])
        self._hand_to_wan(due[~computes])
        return due, lands_s

    def _compute_at_edge(self, due: np.ndarray, at_s: np.ndarray) -> Served:
        if len(due) == 0:
            return NONE_SERVED
        setup = self._setup
        table = self.requests.table
        pace = self._episodes.paces["wan", "up"]
        due, at_s, line = self._line_up(due, at_s)
        work_s, cloud_s, _, goes_on, _, wan_bytes = table[TableRow.edge_s : TableRow.wan_bytes + 1].take(due, axis=1)
        sending_s = pace.time_of(pace.bytes_by(at_s, line.servers) + wan_bytes, line.servers) - at_s
        above_s = sending_s + cloud_s + 2 * setup.wan.delay_s * goes_on
        latest_s = at_s + longest_wait_s(table[TableRow.edge_expires_s][due] - at_s - work_s - above_s)
        jobs_s, alone_s = self._episodes.background.by(at_s, line.servers)
        start_s, end_s = line.serve(np.maximum(at_s, alone_s) - jobs_s, work_s, self._edge_busy_s, latest_s - jobs_s)
        start_s = start_s + jobs_s
        end_s = end_s + jobs_s
        served = start_s <= latest_s
        if not served.all():
            self._refuse(due[~served], at_s[~served] + setup.uplink.delay_s)
            due, at_s, start_s, end_s, jobs_s, goes_on = (values[served] for values in (due, at_s, start_s, end_s, jobs_s, goes_on))
        table[TableRow.edge_start_s][due] = start_s
        table[TableRow.edge_end_s][due] = end_s
        table[TableRow.edge_jobs_s][due] = jobs_s
        ends_here = goes_on == 0
        self._hand_to_wan(due[~ends_here])
        self._answer(due[ends_here], end_s[ends_here])
        return due, at_s

    def _hand_to_wan(self, leaving: np.ndarray) -> None:
        self._to_wan.add(leaving, self.requests.table[TableRow.edge_end_s][leaving] + self._setup.wan_half_s)

    def _send_on(self, due: np.ndarray, handed_s: np.ndarray) -> Served:
        if len(due) == 0:
            return NONE_SERVED
        setup = self._setup
        table = self.requests.table
        pace = self._episodes.paces["wan", "up"]
        due, handed_s, line = self._line_up(due, handed_s)
        expires_s = table[TableRow.edge_expires_s][due]
        at_s = handed_s - setup.wan_half_s
        flight_s = table[TableRow.wan_flight_s][due]
        num_bytes = table[TableRow.wan_bytes][due]
        above_s = table[TableRow.cloud_s][due] + 2 * setup.wan.delay_s
        latest = _latest_start(pace, line.servers, at_s, num_bytes, expires_s - above_s)
        sent_s, sending_s, sent = _send(pace, line, handed_s, num_bytes, latest, self._wan_busy, self._wan_busy_s)
        if not sent.all():
            self._refuse(due[~sent], at_s[~sent] + setup.uplink.delay_s)
            due, sent_s, sending_s, expires_s, flight_s = (values[sent] for values in (due, sent_s, sending_s, expires_s, flight_s))
        lands_s = sent_s + flight_s
        table[TableRow.wan_sending_s][due] = sending_s
        table[TableRow.cloud_expires_s][due] = expires_s + flight_s - 2 * setup.wan.delay_s
        self._to_cloud.add(due, lands_s)
        return due, lands_s

    def _compute_in_cloud(self, due: np.ndarray, at_s: np.ndarray) -> Served:
        if len(due) == 0:
            return NONE_SERVED
        setup = self._setup
        table = self.requests.table
        due, at_s, line = self._line_up(due, at_s)
        work_s = table[TableRow.cloud_s][due]
        latest_s = at_s + longest_wait_s(table[TableRow.cloud_expires_s][due] - at_s - work_s)
        start_s, end_s = line.serve(at_s, work_s, self._cloud_busy_s, latest_s)
        served = start_s <= latest_s
        if not served.all():
            self._refuse(due[~served], at_s[~served] + setup.wan.delay_s + setup.uplink.delay_s)
            due, at_s, start_s, end_s = (values[served] for values in (due, at_s, start_s, end_s))
        table[TableRow.cloud_start_s][due] = start_s
        table[TableRow.cloud_end_s][due] = end_s
        self._answer(due, self._down("wan", due, TableRow.wan_return_s, end_s) + setup.wan_half_s)
        return due, at_s

    def _refuse(self, refused: np.ndarray, at_device_s: np.ndarray) -> None:
        """End requests whose refusal is at the device at `at_device_s`."""
        table = self.requests.table
        table[TableRow.end_s][refused] = np.minimum(at_device_s + self._setup.base_s / 2, table[TableRow.expires_s][refused])

    # ------------------------------------------------------------ back to the device

    def _answer(self, answered: np.ndarray, at_edge_s: np.ndarray) -> None:
        """Send results to the device that are at the edge at `at_edge_s`."""
        if len(answered):
            table = self.requests.table
            at_device_s = self._down("uplink", answered, TableRow.uplink_return_s, at_edge_s)
            finish_s = at_device_s + (self._setup.uplink_half_s + self._setup.base_s / 2)
            table[TableRow.finish_s][answered] = finish_s
            table[TableRow.end_s][answered] = np.minimum(finish_s, table[TableRow.expires_s][answered])
            if self.radios is not None:
                in_time = finish_s <= table[TableRow.expires_s][answered]
                self.radios.answers.add(answered[in_time], at_device_s[in_time])

    def _down(self, link: str, answered: np.ndarray, flight_s: int, at_s: np.ndarray) -> np.ndarray:
        """Arrival times of results that a link sends down from `at_s` on."""
        pace = self._episodes.paces[link, "down"]
        envs = answered & self.requests.env_mask
        sent_s = pace.time_of(pace.bytes_by(at_s, envs) + self._setup.result_bytes, envs)
        landed_s: np.ndarray = sent_s + self.requests.table[flight_s][answered]
        return landed_s

    # ------------------------------------------------------------ state

    def save(self) -> NetworkState:
        """The state that `advance_requests` changes, apart from the table of requests."""
        lists = [(waiting.entries, waiting.at_s) for waiting in self._lists]
        return self._busy.copy(), lists

    def restore(self, state: NetworkState) -> None:
        """Return to a saved state."""
        self._busy[:], saved = state
        for waiting, (entries, at_s) in zip(self._lists, saved, strict=True):
            waiting.entries = entries
            waiting.at_s = at_s


NetworkState = tuple[np.ndarray, list[tuple[np.ndarray, np.ndarray]]]


def _latest_start(pace: LinkPace, envs: np.ndarray, at_s: np.ndarray, num_bytes: np.ndarray, until_s: np.ndarray) -> np.ndarray:
    """Latest start, in bytes, of payloads that join a link's queue at `at_s` and must have been sent by `until_s`."""
    start_s = pace.time_of(np.maximum(pace.bytes_by(np.maximum(until_s, 0.0), envs) - num_bytes, 0.0), envs)
    return pace.bytes_by(np.maximum(at_s + longest_wait_s(start_s - at_s), 0.0), envs)


def _send(
    pace: LinkPace, line: Line, handed_s: np.ndarray, num_bytes: np.ndarray, latest: np.ndarray, busy: np.ndarray, busy_s: np.ndarray
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Send payloads over a link: when each is sent, how long that takes, and whether it is sent at all.

    `latest`: latest start in bytes.  `busy` and `busy_s`: end of the link's earlier work in bytes and seconds.  Both are updated.
    """
    envs = line.servers
    begin, end = line.serve(pace.bytes_by(handed_s, envs), num_bytes, busy, latest)
    sent_s = pace.time_of(end, envs)
    sending_s = sent_s - np.maximum(handed_s, line.previous(sent_s, busy_s))
    busy_s[envs] = sent_s
    return sent_s, sending_s, begin <= latest


def _joined(parts: list[Served]) -> Served:
    """Concatenate parts that are in the order of time."""
    if len(parts) == 1:
        return parts[0]
    return np.concatenate([entries for entries, _ in parts]), np.concatenate([at_s for _, at_s in parts])
