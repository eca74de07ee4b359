"""The policies of an evaluation by name.

Beside a training job a name can have a rule for tau, the local steps per round.

greedy                  decides the requests; the job keeps its first tau
greedy, tau 5           the same, with 5 local steps per round
greedy, best fixed tau  the same, with the best of the job's taus
greedy, adaptive tau    the same, with adaptive tau (Wang et al., JSAC 2019)
greedy, decreasing tau  the same, with AdaComm (Wang and Joshi, MLSys 2019)
greedy, threshold tau   the same, with a tau for each side of a threshold on the link and one on the
                        load
greedy, round-time tau  the same, with a tau that grows with the time of a round
learned                 decides requests and tau
learned, tau 5          decides requests only; the difference to `learned` is the value of its taus

The five rules without a number are tuned in the simulator (agents/tuning/tau_rules.py).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from drlctl.agents.heuristics import HEURISTICS
from drlctl.agents.heuristics.tau_rules import TauControl
from drlctl.agents.learned.bundle import Bundle
from drlctl.agents.policy import Policy
from drlctl.agents.rollout import EvaluatedPolicy, OnDevice, WithTau
from drlctl.agents.tuning.rules import TUNED
from drlctl.agents.tuning.tau_rules import TUNED_TAUS, TauTuner
from drlctl.envs.job_config import make_decided_tau, make_fixed_tau
from drlctl.envs.scenario import Scenario
from drlctl.runtime.console.output import note
from drlctl.runtime.errors import InvalidInput, describe_unknown_name
from drlctl.runtime.host.progress import Progress, divide_progress, ignore_progress
from drlctl.runtime.messages import TauSpec
from drlctl.runtime.profiling.profile import Profile

LEARNED = "learned"
"""Name of the bundle's policy."""
BESIDE_A_JOB = tuple(f"queue-price, {rule}" for rule in TUNED_TAUS)
"""The policies of a comparison beside a training job. The first is the usual reference."""
BY_DEFAULT = ("queue-price-tuned", "neurosurgeon")
"""The baselines of a live comparison and of a site's, beside the rivals (rivals.py).

They are the strongest heuristic and the best-known published one. All others can be named.
"""


def get_default_simulated_names(scenario: Scenario) -> tuple[str, ...]:
    """The policies that are simulated by default.

    These are all fast ones, or beside a training job those of a live comparison.
    """
    if scenario.job is not None:
        return BESIDE_A_JOB
    return tuple(sorted({*HEURISTICS, *TUNED} - {"linucb", "mu-linucb"}))


def choose_reference(
    taking_part: Sequence[str], chosen: str | None, preferred: Sequence[str]
) -> str:
    """The policy with which the others are compared.

    It is `chosen`, or else the first of `preferred` that takes part, or else the first of all.

    Raises InvalidInput if `chosen` does not take part.
    """
    if chosen is None:
        return next((name for name in preferred if name in taking_part), taking_part[0])
    if chosen not in taking_part:
        raise InvalidInput(describe_unknown_name("reference", chosen, taking_part))
    return chosen


def make_tau_rules(
    names: Sequence[str], scenario: Scenario, profile: Profile, progress: Progress = ignore_progress
) -> dict[str, TauControl]:
    """The rules for tau, by name.

    They are the fixed rules, and those in the policies' `names` that need tuning. The tuned
    constants are printed.
    """
    rules = _make_fixed_taus(scenario)
    wanted = {name.partition(", ")[2] for name in names}
    if wanted & TUNED_TAUS.keys():
        progress("tuning the rules for tau", 0.0)
        tuner = TauTuner(scenario, profile)
        for name, part in divide_progress(progress, [one for one in TUNED_TAUS if one in wanted]):
            part(f"tuning {name}", 0.0)
            rules[name] = TUNED_TAUS[name](tuner)
            note(f"{name}, tuned on other episodes: {rules[name]}")
    return rules


def _make_fixed_taus(scenario: Scenario) -> dict[str, TauControl]:
    return {
        f"tau {tau}": TauControl(make_fixed_tau(scenario.fit, tau))
        for tau in (scenario.job.taus if scenario.job is not None else ())
    }


def strip_tau_rules(names: Sequence[str], scenario: Scenario, known: Sequence[str]) -> set[str]:
    """The policies in `names`, without their rules for tau.

    Raises InvalidInput for an unknown policy or rule.
    """
    rules = [*_make_fixed_taus(scenario), *TUNED_TAUS] if scenario.job is not None else []
    for name in names:
        policy, _, rule = name.partition(", ")
        if policy not in known or (rule and rule not in rules):
            if rules:
                rule_text = f"; each also followed by ', ' and one of: {', '.join(rules)}"
            else:
                rule_text = ""
            raise InvalidInput(describe_unknown_name("policy", name, known) + rule_text)
    return {name.partition(", ")[0] for name in names}


def make_learned_rule(bundle: Bundle, scenario: Scenario) -> TauSpec | None:
    """The rule for tau beside this bundle, which decides tau and begins with that of its training.

    The result is None if it decides no tau.
    Raises InvalidBundle if its model or its taus are not those of the scenario.
    """
    bundle.check_model(scenario)
    trained_job = bundle.manifest.cost_model.job
    if trained_job is None or scenario.job is None:
        return None
    bundle.check_taus(scenario.job)
    return make_decided_tau(scenario.fit, trained_job.tau)


def attach_tau_rules(
    names: Sequence[str],
    deciders: Mapping[str, Policy | OnDevice],
    rules: Mapping[str, TauControl],
    learned: TauSpec | None = None,
) -> dict[str, EvaluatedPolicy]:
    """The policies of these names, after `strip_tau_rules` has checked them.

    `rules`: the result of `make_tau_rules`. `learned`: the result of `make_learned_rule`.
    """
    known = {**rules, LEARNED: TauControl(learned)} if learned is not None else rules
    policies = dict[str, EvaluatedPolicy]()
    for name in names:
        policy, _, rule = name.partition(", ")
        tau = known.get(rule or policy)  # without a rule in its name, only LEARNED can have one
        policies[name] = (
            WithTau(name=name, policy=deciders[policy], tau=tau.spec, rule=tau.rule)
            if tau is not None
            else deciders[policy]
        )
    return policies
