"""Shell completion of the names that arguments and options take.

Each function returns the names that begin with `incomplete`.
"""

from __future__ import annotations

from pathlib import Path

SCENARIO_DIR = Path(__file__).parents[1] / "envs" / "scenarios"
"""The folder of the shipped scenarios.

drlctl.envs.scenario has it too, but importing that module is too slow for shell completion.
"""
BUNDLE_PATTERNS = ("runs/*/manifest.json", "runs/*/*/manifest.json", "runs/*/*/*/manifest.json")


def complete_scenario(incomplete: str) -> list[str]:
    """Shipped scenarios, and .toml files in the current folder."""
    shipped = (path.stem for path in SCENARIO_DIR.glob("*.toml"))
    return _filter_by_prefix(
        incomplete, [*sorted(shipped), *sorted(map(str, Path().glob("*.toml")))]
    )


def complete_policy(incomplete: str) -> list[str]:
    """Heuristics, the learned policy, and those of installed packages."""
    from importlib.metadata import entry_points

    from drlctl.agents.heuristics import HEURISTICS
    from drlctl.agents.tuning.rules import TUNED
    from drlctl.experiments.compare.report.gains import RIVALS

    installed = (point.name for point in entry_points(group="drlctl.policies"))
    return _filter_by_prefix(
        incomplete, [*sorted({*HEURISTICS, *TUNED, *RIVALS}), "learned", *installed]
    )


def complete_model(incomplete: str) -> list[str]:
    """Models of the zoo and the user's own."""
    from drlctl.runtime.models.registry import list_names

    return _filter_by_prefix(incomplete, list_names())


def complete_target(incomplete: str) -> list[str]:
    """Models and scenarios."""
    return [*complete_model(incomplete), *complete_scenario(incomplete)]


def complete_bundle(incomplete: str) -> list[str]:
    """Bundles below runs/, the newest first."""
    manifests = [
        path
        for pattern in BUNDLE_PATTERNS
        for path in Path().glob(pattern)
        if path.with_name("weights.safetensors").exists()
    ]
    return _filter_by_prefix(
        incomplete,
        [str(path.parent) for path in sorted(manifests, key=lambda path: -path.stat().st_mtime)],
    )


def _filter_by_prefix(incomplete: str, names: list[str]) -> list[str]:
    return [name for name in names if name.startswith(incomplete)]
