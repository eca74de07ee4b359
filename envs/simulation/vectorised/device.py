"""The devices of N environments: each has one worker that serves requests in the order of their arrival."""

from __future__ import annotations

import numpy as np

from drlctl.envs.simulation.vectorised.episodes import RequestInfo, RunningEpisodes
from drlctl.envs.simulation.vectorised.job import JobRun
from drlctl.envs.simulation.vectorised.rows import RequestTable, TableRow, WaitingList
from drlctl.envs.simulation.vectorised.setup import Need, Setup
from drlctl.runtime.protocol.admission import longest_wait_s


class Devices:
    """N devices."""

    def __init__(self, setup: Setup, requests: RequestTable, to_uplink: WaitingList, job: JobRun | None = None) -> None:
        """`to_uplink`: receives requests that leave the device.  `job`: trains while the device is idle."""
        self._setup = setup
        self._requests = requests
        self._to_uplink = to_uplink
        self._job = job
        self.busy_s = np.zeros(requests.num_envs)
        """[N] time until which the device is busy."""

    def start(self, episodes: RunningEpisodes) -> None:
        """Start episodes with empty queues."""
        self._episodes = episodes
        self.busy_s[:] = 0.0

    def decide(self, index: int, info: np.ndarray, actions: np.ndarray, refused: np.ndarray, loads_s: np.ndarray) -> np.ndarray:
        """Execute `actions` [N] for request `index` of every environment, except where too many are in flight, `refused` [N].

        `info`: see RunningEpisodes.info.  `loads_s`: see Telemetry.loads_s.
        Returns the resource demands, [Need.num, N], with 0 for refused requests.
        """
        setup = self._setup
        table = self._requests.table
        now = self._requests.at(index)
        examples = info[RequestInfo.example].astype(np.int64)
        exit_paths = setup.answers.exit_paths(actions, examples)
        needs = setup.needs.take(exit_paths, axis=1)
        if setup.more_bytes is not None:
            needs += setup.per_file_byte.take(exit_paths, axis=1) * setup.more_bytes[examples]
        any_refused = np.count_nonzero(refused)
        if any_refused:
            needs[:, refused] = 0.0
            needs[Need.local_s, refused] = -np.inf
        table[TableRow.needs, now] = needs[Need.kept]
        table[TableRow.flights, now] = self._episodes.flights(index)
        table[TableRow.arrival_s, now] = info[RequestInfo.arrival_s]
        table[TableRow.expires_s, now] = info[RequestInfo.expires_s]
        table[TableRow.wrong, now] = setup.answers.wrong(exit_paths, examples)
        table[TableRow.exit_path, now] = exit_paths
        self._begin(index, info, needs, loads_s)
        if any_refused:
            table[TableRow.end_s, now][refused] = info[RequestInfo.arrival_s, refused] + setup.base_s
        return needs

    def _begin(self, index: int, info: np.ndarray, needs: np.ndarray, loads_s: np.ndarray) -> None:
        setup = self._setup
        table = self._requests.table
        now = self._requests.at(index)
        expires_s = info[RequestInfo.expires_s]
        on_device = needs[Need.on_device] > 0
        joins_s = info[RequestInfo.arrival_s] + (setup.base_s / 2 + setup.look_s)
        if self._job is not None:
            self._job.compute(joins_s, self.busy_s)  # in the idle time until then
        start_s = np.maximum(joins_s, self.busy_s * on_device)
        admitted = self._admits(needs, joins_s, start_s - joins_s, expires_s - setup.base_s / 2 - joins_s, loads_s)
        end_s = start_s + needs[Need.device_s]
        runs = on_device & admitted
        np.copyto(self.busy_s, end_s, where=runs)
        handed = (needs[Need.leaves] > 0) & admitted
        finish_s = np.where(admitted, end_s + needs[Need.local_s], np.inf)
        table[TableRow.sending_s, now] = table[TableRow.radio_joules, now] = 0.0
        table[TableRow.handed_s, now] = handed_s = end_s + setup.uplink_half_s
        table[TableRow.finish_s, now] = finish_s
        table[TableRow.end_s, now] = np.where(admitted, np.minimum(finish_s, expires_s), joins_s + setup.base_s / 2)
        sent_bytes = needs[Need.uplink_bytes] * handed
        table[TableRow.sent_bytes, now] = sent_bytes
        table[TableRow.unsent_bytes, now] = needs[Need.uplink_bytes] - sent_bytes
        table[TableRow.device_busy_s, now] = needs[Need.device_s] * runs
        self._to_uplink.add(self._requests.entries(index)[handed], handed_s[handed])

    def _admits(self, needs: np.ndarray, at_s: np.ndarray, wait_s: np.ndarray, left_s: np.ndarray, loads_s: np.ndarray) -> np.ndarray:
        """Whether the device tries each request, as in runtime/node/device/observer.py."""
        setup = self._setup
        pace = self._episodes.paces["uplink", "up"]
        edge_s = needs[Need.edge_s]
        cloud_s = needs[Need.cloud_s]
        envs = np.arange(self._requests.num_envs)
        sending_s = pace.time_of(pace.bytes_by(at_s, envs) + needs[Need.uplink_bytes], envs) - at_s
        needed_s = needs[Need.device_s] + sending_s + edge_s + cloud_s
        needed_s += 2 * setup.uplink.delay_s * needs[Need.leaves] + 2 * setup.wan.delay_s * needs[Need.goes_on]
        wait_s = np.maximum(wait_s, (loads_s[0] - needed_s + edge_s + cloud_s) * (edge_s > 0))
        wait_s = np.maximum(wait_s, (loads_s[1] - needed_s + cloud_s) * (cloud_s > 0))
        admitted: np.ndarray = wait_s <= longest_wait_s(left_s - needed_s)
        return admitted
