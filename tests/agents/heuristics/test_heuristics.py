"""Tests of the heuristics against direct implementations of their papers' formulas."""

from __future__ import annotations

import itertools

import msgspec
import numpy as np
import pytest

from drlctl.agents.heuristics import HEURISTICS
from drlctl.agents.heuristics.bandwidth_threshold import BandwidthThreshold
from drlctl.agents.heuristics.receding_horizon import NUM_LATER, RecedingHorizon
from drlctl.agents.own_policies import find_factory
from drlctl.agents.policy import Policy
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.cost.pruning import Pruning
from drlctl.envs.observation_batch import RawState
from drlctl.envs.scenario import Techniques
from drlctl.runtime.errors import InvalidDecision
from drlctl.runtime.messages import TIERS, Decision, Observation
from tests.support.envs.profiles import (
    DEVICE_STAGE_S,
    EXIT_ENDS,
    FP32_CUT_BYTES,
    HEAD_S,
    HEADER_BYTES,
    make_fixed_scenario,
    make_observation,
    make_profile,
    with_files,
    with_techniques,
)
from tests.support.policies.random_bundles import cost_models, record_observations

END = EXIT_ENDS[-1]
EDGE_SPEED = 6.0
CUT_BYTES = [4096 + HEADER_BYTES, *(size + HEADER_BYTES for size in FP32_CUT_BYTES)]


def _policy(name: str) -> Policy:
    return HEURISTICS[name](*cost_models())


def _stage_sums(cut: int, exit: int) -> tuple[float, float]:
    """Seconds on the device before the cut, and on the edge after it.

    The exit's head runs with the last stage.
    """
    end = EXIT_ENDS[exit]
    device_s = sum(DEVICE_STAGE_S[:cut]) + (HEAD_S if cut == end else 0.0)
    edge_s = (sum(DEVICE_STAGE_S[cut:end]) + HEAD_S) / EDGE_SPEED if cut < end else 0.0
    return device_s, edge_s


def _neurosurgeon_latency_s(observation: Observation, cut: int) -> float:
    device_s, edge_s = _stage_sums(cut, exit=2)
    if cut == END:
        return device_s
    return (
        device_s
        + CUT_BYTES[cut] / observation.links[0].rate_bytes_per_s
        + edge_s
        + observation.nodes[1].backlog_s
    )


@pytest.mark.parametrize(
    ("name", "cuts"), [("device-only", (END, END)), ("edge-only", (0, END)), ("cloud-only", (0, 0))]
)
def test_static_policies_use_one_tier(name: str, cuts: tuple[int, int]) -> None:
    """A static policy runs the whole fp32 model on its tier, even if that is unreachable."""
    decision = _policy(name).decide(make_observation(edge__reachable=False))
    assert (decision.variant, decision.exit, decision.cuts) == ("fp32", 2, cuts)


def test_neurosurgeon_takes_the_fastest_cut_of_the_full_model() -> None:
    """Neurosurgeon's cut has the least TM + TU + TC(K), for various bandwidths and loads."""
    policy = _policy("neurosurgeon")
    cuts_taken = set()
    for rate, load_s in itertools.product(np.geomspace(2e4, 1e8, 12), (0.0, 0.02, 0.2)):
        observation = make_observation(uplink__rate_bytes_per_s=float(rate), edge__backlog_s=load_s)
        decision = policy.decide(observation)
        assert (decision.variant, decision.exit, decision.cuts[1]) == ("fp32", 2, END)
        best_s = min(_neurosurgeon_latency_s(observation, cut) for cut in range(END + 1))
        assert _neurosurgeon_latency_s(observation, decision.cuts[0]) == pytest.approx(best_s)
        cuts_taken.add(decision.cuts[0])
    assert {0, END} <= cuts_taken


@pytest.mark.parametrize("name", ["neurosurgeon", "edgent", "dads"])
def test_with_the_cloud_as_the_server_the_wan_counts(name: str) -> None:
    policy = find_factory(f"{name} cloud")(*cost_models())
    fast = {"uplink__rate_bytes_per_s": 1e8, "wan__rate_bytes_per_s": 1e8}
    assert policy.decide(make_observation(**fast)).cuts == (0, 0)
    assert policy.values(
        RawState.from_observation(make_observation(**fast | {"wan__rate_bytes_per_s": 1e2}))
    ).argmin() == next(
        index for index, decision in enumerate(policy.decisions) if decision.cuts == (END, END)
    )


def test_neurosurgeon_ignores_what_the_paper_ignores() -> None:
    """The device's queue, the link's queue and its delay do not change Neurosurgeon's decision."""
    policy = _policy("neurosurgeon")
    plain = policy.decide(make_observation())
    loaded = make_observation(
        device__backlog_s=1.0, uplink__outstanding_bytes=1e6, uplink__delay_s=0.3
    )
    assert policy.decide(loaded) == plain


def _edgent_by_loops(observation: Observation) -> tuple[int, int]:
    """Exit and cut by the loops of Edgent's algorithm 1."""
    rate, found = observation.links[0].rate_bytes_per_s, []
    for exit in (2, 1, 0):
        latencies = []
        for cut in range(EXIT_ENDS[exit] + 1):
            device_s, edge_s = _stage_sums(cut, exit)
            transfer_s = CUT_BYTES[cut] / rate if cut < EXIT_ENDS[exit] else 0.0
            latencies.append((device_s + edge_s + transfer_s, cut))
        best_s, cut = min(latencies)
        if best_s <= observation.deadline_s:
            return exit, cut
        found.append((best_s, exit, cut))

    _, exit, cut = min(found)
    return exit, cut


@pytest.mark.usefixtures("_as_published")
def test_edgent_takes_the_deepest_exit_in_time() -> None:
    """Edgent decides as the paper's algorithm for various bandwidths and deadlines."""
    policy, exits_taken = _policy("edgent"), set()
    for rate, deadline_s in itertools.product(
        np.geomspace(2e4, 1e8, 10), (0.001, 0.01, 0.02, 0.04, 0.05, 0.3)
    ):
        observation = make_observation(uplink__rate_bytes_per_s=float(rate), deadline_s=deadline_s)
        decision = policy.decide(observation)
        assert decision.variant == "fp32"
        assert decision.cuts[1] == EXIT_ENDS[decision.exit]
        assert (decision.exit, decision.cuts[0]) == _edgent_by_loops(observation)
        exits_taken.add(decision.exit)
    assert exits_taken == {0, 1, 2}


@pytest.mark.slow
def test_greedy_takes_the_least_predicted_cost() -> None:
    """Greedy takes the reachable candidate with the least predicted cost."""
    _, action_set = cost_models()
    policy, predictor = _policy("greedy"), Predictor(action_set)
    for observation in record_observations(200):
        prediction = predictor.predict_one(observation)
        decided = prediction.cost[action_set.find(policy.decide(observation))]
        assert decided == pytest.approx(prediction.cost[prediction.allowed].min())


@pytest.mark.parametrize("name", ["neurosurgeon", "edgent"])
def test_without_the_edge_everything_stays_on_the_device(name: str) -> None:
    """If the edge is unreachable, heuristics decide for the device."""
    decision = _policy(name).decide(
        make_observation(edge__reachable=False, uplink__rate_bytes_per_s=1e9)
    )
    assert decision.cuts[0] == EXIT_ENDS[decision.exit]


def test_missing_decisions_are_an_error() -> None:
    """The error names the heuristic for which a cost model has no decision."""
    everything, _ = cost_models()
    int8 = [decision for decision in everything.decisions if decision.variant == "int8"]
    poor: CostModel = everything.restrict(int8)
    for name in ("cloud-only", "device-only", "edge-only", "edgent", "neurosurgeon"):
        with pytest.raises(InvalidDecision, match=name.split("-")[0][:4]):
            HEURISTICS[name](poor, poor)


def test_decisions_are_plain_values() -> None:
    """Equal observations give equal decisions with the same hash."""
    policy = _policy("greedy")
    decisions: set[Decision] = {policy.decide(make_observation()) for _ in range(3)}
    assert len(decisions) == 1


@pytest.mark.usefixtures("_as_published")
def test_images_are_sent_in_the_fastest_format_that_is_accurate() -> None:
    """Heuristics without codecs of their own send an image in the fastest format that costs at most
    one point of accuracy.
    """
    profile = with_files(make_profile())
    info = profile.variants["fp32"]
    bits = info.correct["validation"]
    blurred = tuple("0" * 20 + line[20:] for line in bits)  # loses up to 10 points
    tiny = msgspec.structs.replace(
        info.codecs["webp30"],
        cut_bytes=(500, *info.cut_bytes[1:]),
        correct={"validation": (blurred, *(bits,) * 7)},
    )
    variants = profile.variants | {
        "fp32": msgspec.structs.replace(info, codecs=info.codecs | {"webp1": tiny})
    }
    scenario = with_techniques(make_fixed_scenario(), Techniques(image_codecs=("webp1", "webp30")))
    model = build_cost_model(msgspec.structs.replace(profile, variants=variants), scenario)
    observation = make_observation(
        file_bytes=20_000, uplink__rate_bytes_per_s=1e5, device__backlog_s=1.0
    )
    for name in ("edge-only", "neurosurgeon", "edgent"):
        assert HEURISTICS[name](model, model).decide(observation).codec == "webp30", name

    slow = msgspec.structs.replace(
        info.codecs["webp30"], encode_s=dict.fromkeys(TIERS, (10.0,) * 8)
    )
    variants = profile.variants | {
        "fp32": msgspec.structs.replace(info, codecs=info.codecs | {"webp30": slow})
    }
    model = build_cost_model(msgspec.structs.replace(profile, variants=variants), scenario)
    for name in ("edge-only", "neurosurgeon", "edgent"):
        assert HEURISTICS[name](model, model).decide(observation).codec == "identity", name


def test_queue_price_by_hand() -> None:
    """The rule adds 4 per second that later requests wait, so it leaves a queue earlier than greedy
    does.
    """
    everything, _ = cost_models()
    full = {d.cuts: d for d in everything.decisions if d.exit == 2 and d.variant == "fp32"}
    device, edge = full[END, END], full[0, END]
    both = everything.restrict([device, edge])
    device_s, edge_s = both.device_s[0], both.edge_s[1]
    sending_s = both.uplink_bytes[1] / 1e5
    predictor = Predictor(both)
    rules = {name: HEURISTICS[name](both, both) for name in ("greedy", "queue-price")}
    taken = set()
    for backlog_s in np.linspace(0, 0.2, 21):
        observation = make_observation(
            arrival_rate_per_s=30.0,
            device__backlog_s=float(backlog_s),
            uplink__rate_bytes_per_s=1e5,
        )
        cost = predictor.predict_one(observation).cost
        later = (
            4
            * 30
            * np.array(
                [((backlog_s + device_s) ** 2 - backlog_s**2) / 2, (sending_s**2 + edge_s**2) / 2]
            )
        )
        decided = {name: both.find(rule.decide(observation)) for name, rule in rules.items()}
        assert decided == {
            "greedy": int(cost.argmin()),
            "queue-price": int((cost + later).argmin()),
        }
        taken.add(tuple(decided.values()))
    assert (0, 1) in taken


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(HEURISTICS.keys() - {"linucb", "mu-linucb"}))
def test_batches_are_decided_like_single_requests(name: str) -> None:
    """`choose` gives the decisions of `decide`."""
    policy, observations = HEURISTICS[name](*cost_models()), record_observations(100)
    policy.reset(0)
    chosen = policy.choose(RawState.from_observations(observations))
    policy.reset(0)
    assert [policy.decisions[index] for index in chosen] == [
        policy.decide(observation).to_candidate() for observation in observations
    ]


def test_dads_balances_the_stages_at_heavy_load() -> None:
    """With few requests the cut has the least latency; with more than its longest stage allows, the
    shortest longest stage.
    """
    policy, modes = _policy("dads"), set()
    for rate, arrivals in itertools.product((8.5e4, 9e4, 1e6, 1e7), (0.1, 1000.0)):
        stages = []
        for cut in range(END + 1):
            device_s, edge_s = _stage_sums(cut, exit=2)
            stages.append((device_s, CUT_BYTES[cut] / rate if cut < END else 0.0, edge_s))
        fastest, balanced = (
            min(range(END + 1), key=lambda cut: combine(stages[cut])) for combine in (sum, max)
        )
        decided = policy.decide(
            make_observation(uplink__rate_bytes_per_s=float(rate), arrival_rate_per_s=arrivals)
        )
        assert decided.cuts == (fastest if arrivals < 1 else balanced, END)
        modes.add(fastest == balanced)
    assert modes == {True, False}


def test_the_bandwidth_threshold_is_where_the_edge_gets_cheaper() -> None:
    """Of two decisions, the one that costs less on an idle system is taken on both sides of the
    threshold.
    """
    everything, _ = cost_models()
    full = {d.cuts: d for d in everything.decisions if d.exit == 2 and d.variant == "fp32"}
    both = everything.restrict([full[END, END], full[0, END]])
    policy = BandwidthThreshold(both)
    delays = {
        "uplink__delay_s": both.uplink.delay_s,
        "wan__delay_s": both.wan.delay_s,
        "deadline_s": both.deadline_s,
    }
    for factor, cuts in ((0.9, (END, END)), (1.1, (0, END))):
        observation = make_observation(
            uplink__rate_bytes_per_s=factor * policy.threshold_bytes_per_s, **delays
        )
        assert policy.decide(observation).cuts == cuts
        assert (
            both.decisions[int(Predictor(both).predict_one(observation).cost.argmin())].cuts == cuts
        )


@pytest.mark.usefixtures("_as_published")
def test_extended_rules_use_every_candidate() -> None:
    """Extended Neurosurgeon is greedy without what it ignores; extended Edgent takes the most
    accurate candidate in time.
    """
    _, action_set = cost_models()
    predictor = Predictor(action_set)
    ignored = {"device__backlog_s": 0.0, "uplink__outstanding_bytes": 0}
    busy = {"device__backlog_s": 0.3, "uplink__outstanding_bytes": 100_000}
    for rate, deadline_s in itertools.product(np.geomspace(2e4, 1e7, 9), (0.01, 0.05, 0.3)):
        given = {"uplink__rate_bytes_per_s": float(rate), "deadline_s": deadline_s}
        assert _policy("neurosurgeon-extended").decide(
            make_observation(**given, **busy)
        ) == _policy("greedy").decide(make_observation(**given, **ignored))
        got = predictor.predict_one(make_observation(**given))
        decided, error = (
            action_set.find(_policy("edgent-extended").decide(make_observation(**given))),
            action_set.mean("expected_error"),
        )
        on_time = got.latency_s <= deadline_s
        if on_time.any():
            assert error[decided] == error[on_time].min()
        else:
            assert decided == got.latency_s.argmin()


def test_the_receding_horizon_lets_queues_grow_and_shrink() -> None:
    """Two decisions that keep a tier busy longer than the gap between requests leave a queue; the
    plan's cost is the sum over requests.
    """
    _, action_set = cost_models()
    on_device = next(
        d
        for d in action_set.decisions
        if d.cuts == (END, END) and d.exit == 2 and d.variant == "fp32"
    )
    only = action_set.restrict([on_device])
    policy, device_s, gap_s = RecedingHorizon(only), only.device_s[0], 0.01
    observation = make_observation(
        arrival_rate_per_s=1 / gap_s, device__backlog_s=0.005, deadline_s=only.deadline_s
    )
    backlogs = [0.005 + index * (device_s - gap_s) for index in range(NUM_LATER + 1)]
    costs = [
        Predictor(only)
        .predict_one(make_observation(device__backlog_s=each, deadline_s=only.deadline_s))
        .cost[0]
        for each in backlogs
    ]
    assert policy.values(RawState.from_observation(observation))[0, 0] == pytest.approx(sum(costs))


def test_the_receding_horizon_plans_later_requests_at_the_prices_of_the_goals() -> None:
    _, action_set = cost_models()
    sent = next(d for d in action_set.decisions if d.cuts == (0, END))
    policy = RecedingHorizon(action_set.restrict([sent]))
    raw = RawState.from_observation(make_observation(deadline_s=action_set.deadline_s))
    free, own_free = policy.values(raw)[0, 0], policy.predictor.run(raw).cost[0, 0]
    raw.prices = np.array([[0.0], [1e-4], [0.0]])
    assert policy.values(raw)[0, 0] - free == pytest.approx(
        (NUM_LATER + 1) * (policy.predictor.run(raw).cost[0, 0] - own_free), rel=1e-3
    )


@pytest.fixture
def _as_published(monkeypatch: pytest.MonkeyPatch) -> None:
    """Mask only the forbidden decisions."""
    monkeypatch.setattr(
        Pruning,
        "find_unpruned",
        lambda self, raw, timeline: self._predictor.find_allowed(raw, timeline).T,
    )


@pytest.mark.parametrize("name", ["neurosurgeon", "edgent", "dads", "offload-unless-full"])
def test_a_baseline_leaves_a_full_uplink(name: str) -> None:
    idle, full = (
        make_observation(uplink__rate_bytes_per_s=1e7, uplink__outstanding_bytes=num_bytes)
        for num_bytes in (0, 1e8)
    )
    assert _policy(name).decide(idle).cuts[0] == 0
    decision = _policy(name).decide(full)
    assert decision.cuts[0] == EXIT_ENDS[decision.exit]
