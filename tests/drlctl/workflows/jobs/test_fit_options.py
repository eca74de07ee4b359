"""Refusals of options of `drlctl fit` that would have no effect."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.drlctl.conftest import RunHere

SPLIT = """
name = "halves"
[fit]
architecture = "split"
cut = 1
data = { num_clients = 2, partition = "iid" }
"""


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (("--labels-stay",), "--labels-stay: it has an effect only with --architecture split; this job is federated"),
        (("--cut", "2"), "--cut: it has an effect only with --architecture split"),
        (("--edge-rounds", "1"), "--edge-rounds: it has an effect only with --architecture hierarchical"),
        (
            ("--alpha", "0.1", "--partition", "iid"),
            "--alpha: it has an effect only with --partition dirichlet",
        ),
        (("--aggregator", "median", "--architecture", "gossip"), "--aggregator: it has an effect only with --architecture federated"),
        (("--architecture", "split", "--compare"), "leave out --architecture"),
        (("--cut", "1", "--edge-rounds", "2", "--compare"), "leave out --cut, --edge-rounds"),
        (("--state", "x.json"), "only with --running"),
    ],
)
def test_an_option_without_effect_is_refused(run_here: RunHere, tmp_path: Path, options: tuple[str, ...], message: str) -> None:
    """A usage error names the setting that it needs."""
    ran = run_here("fit", "calm", *options, cwd=tmp_path)
    assert ran.returncode == 2, ran.stderr
    assert message in " ".join(ran.stderr.split())


def test_options_are_checked_against_the_whole_job(run_here: RunHere, tmp_path: Path) -> None:
    """Whether an option applies depends on the scenario and the other options together."""
    (tmp_path / "halves.toml").write_text(SPLIT)
    for options, code, message in (
        (("--labels-stay", "--data", "/nowhere"), 65, "no data set '/nowhere'"),
        (("--alpha", "1"), 2, "with iid data"),
    ):
        ran = run_here("fit", "halves.toml", *options, cwd=tmp_path)
        assert ran.returncode == code, ran.stderr
        assert message in " ".join(ran.stderr.split())


def test_a_distillation_share_of_zero_is_refused(run_here: RunHere, tmp_path: Path) -> None:
    """`--distil 0` is refused as out of range."""
    ran = run_here("fit", "calm", "--base", "own", "--distil", "0", cwd=tmp_path)
    assert ran.returncode == 78
    assert "> 0.0 - at `$.transfer.distil.share`, got 0.0" in ran.stderr
