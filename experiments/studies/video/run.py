"""The video study: send every frame to live nodes in every view, and compare the settings.

A view is a model at a resolution.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product
from pathlib import Path

import numpy as np

from drlctl.envs.scenario import Scenario
from drlctl.experiments.results.runs import RunFolder, create_run
from drlctl.experiments.studies.device_session import open_device_session
from drlctl.experiments.studies.video.frames import JPEG_QUALITY, FramesBySize
from drlctl.experiments.studies.video.report import VIDEO_NAME, VideoRun
from drlctl.experiments.studies.video.settings import (
    Analysis,
    CameraTuner,
    CostName,
    Fields,
    FrameCost,
)
from drlctl.runtime.artifacts.manifest import Manifest, load_manifest
from drlctl.runtime.errors import InvalidInput, SystemFailure
from drlctl.runtime.host.progress import Progress
from drlctl.runtime.inference.boxes import find_objects
from drlctl.runtime.messages import Decision, Tier
from drlctl.runtime.storage.files import write_json
from drlctl.runtime.transport.session import Session

DEADLINE_S = 60.0


def analyse_frames(
    frames: FramesBySize,
    model_dirs: Sequence[Path],
    scenario: Scenario,
    tier: Tier,
    progress: Progress,
) -> dict[str, list[Analysis]]:
    """Let each model answer each frame at each size, on one tier of the scenario's nodes.

    Returns the predictions by view.

    Raises InvalidInput for models that are no detectors of the same classes, and SystemFailure if a
    node or a request fails.
    """
    manifests = [load_manifest(folder) for folder in model_dirs]
    for manifest in manifests:
        if not manifest.is_detector:
            raise InvalidInput(
                f"expected a detector of objects in images, got {manifest.model}; add one with"
                " `drlctl models add`"
            )
        if manifest.classes != manifests[0].classes:
            raise InvalidInput(
                f"{manifest.model} has other classes than {manifests[0].model}; add both with the"
                " same --classes"
            )

    num_frames = len(next(iter(frames.values())))
    predictions: dict[str, list[Analysis]] = {}
    with open_device_session(scenario.topology.strip_reuse(), model_dirs) as session:
        # The views take turns, so that other load on the host slows them alike.
        for number in range(num_frames):
            progress("detecting objects", number / num_frames)
            for manifest, size in product(manifests, frames):
                view = f"{manifest.model} at {size[0]}x{size[1]}"
                predictions.setdefault(view, []).append(
                    _analyse(session, manifest, tier, frames[size][number], size)
                )
    return predictions


def _analyse(
    session: Session, manifest: Manifest, tier: Tier, file: np.ndarray, size: tuple[int, int]
) -> Analysis:
    end = manifest.num_stages
    cuts = {"device": (end, end), "edge": (0, end), "cloud": (0, 0)}[tier]
    decision = Decision(
        model=manifest.model,
        variant=manifest.full_variant,
        cuts=cuts,
        exit=len(manifest.exit_ends) - 1,
    )
    outcome, outputs = session.infer_tensors(manifest.model, [file], DEADLINE_S, decision)
    if outcome.status != "ok":
        raise SystemFailure(
            f"a frame got no prediction from the {tier}: {outcome.status}: {outcome.message}"
        )

    frame = manifest.frame
    objects = find_objects(outputs, manifest.reading, (frame.height, frame.width))
    # A row is x1, y1, x2, y2, class, confidence. The corners change from pixels of the network's
    # input to shares of the image.
    objects[:, :4] = frame.to_image(objects[:, :4], *size) / (*size, *size)

    # An object in the padding would not even match itself.
    has_area = (objects[:, 2:4] > objects[:, :2]).all(axis=1)
    return Analysis(
        objects[has_area],
        FrameCost(outcome.energy_joules, outcome.link_bytes[0], sum(outcome.breakdown.compute_s)),
    )


def compare_settings(
    predictions: dict[str, list[Analysis]],
    fields: Fields,
    scenario: Scenario,
    target: float,
    cost: CostName,
    *,
    root: Path,
    run_name: str | None,
) -> RunFolder:
    """Rank the settings on the first half of the frames, and test the best on the second.

    The results go into video.json in a new run folder.

    Raises InvalidInput if a half has no object, because every setting would then look right.
    """
    tuner = CameraTuner(predictions, fields, target, cost)
    golden = predictions[tuner.golden.view]
    first = range(len(golden) // 2)
    second = range(len(first), len(golden))
    counts = [sum(len(golden[frame].objects) for frame in half) for half in (first, second)]
    found = (
        f"{tuner.golden.view} finds {counts[0]} and {counts[1]} objects in the two halves of"
        f" {len(golden)} frames"
    )
    if not all(counts):
        raise InvalidInput(f"{found}; give a recording with objects in both, or raise --count")

    ranking = tuner.rank(first)
    results = VideoRun(
        conditions=(
            f"{found}; F1 is the agreement with these, not with the truth",
            f"target: F1 {target:g} at the least {cost}; one recording gives no intervals",
            "a frame that is not analysed gets the last boxes, carried by the video's motion",
            (
                "costs are means per frame of the camera, which sends JPEG files of quality"
                f" {JPEG_QUALITY}; the device's energy is MODELLED"
            ),
        ),
        emulation=tuple(scenario.topology.describe_emulation()),
        ranking=tuple(
            tuner.score(str(place), setting, first) for place, setting in enumerate(ranking, 1)
        ),
        rows=(
            tuner.score("golden", tuner.golden, second),
            tuner.score("fixed", ranking[0], second),
        ),
    )
    run = create_run(root, scenario, seeds=[0], name=run_name)
    write_json(run.path / VIDEO_NAME, results)
    return run
