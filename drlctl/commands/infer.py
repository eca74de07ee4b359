"""`drlctl infer`."""

from __future__ import annotations

import contextlib
import itertools
import zipfile
from collections import Counter
from collections.abc import Generator, Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, NoReturn

import msgspec
import typer

from drlctl.commands.options import (
    DeviceOption,
    ExactOption,
    JsonOption,
    MaxSimilarityOption,
    TenantOption,
    parse_duration_s,
)
from drlctl.runtime.console.output import (
    ProgressLine,
    note,
    print_json,
    print_line,
    print_table,
    print_text,
)

if TYPE_CHECKING:
    import numpy as np

    from drlctl.client.client import Client
    from drlctl.client.responses import InferenceResponse
    from drlctl.client.submitter import RequestOptions
    from drlctl.frontends.summary import ClassArea
    from drlctl.runtime.messages import Outcome

DEFAULT_COUNT = 2000
BAR_CHARS = 40
SHOWN_OBJECTS = 5
SHOWN_VALUES = 6
SHOWN_FROM = 0.001
"""Smallest probability of a class that is printed."""


def command(
    data: Annotated[
        str,
        typer.Argument(
            metavar="INPUT",
            help=(
                "An image, a WAV, text or CSV file, an .npz file with an array per input, a video"
                " file, a stream like rtsp://HOST/PATH, a camera like /dev/video0, or a folder of"
                " images, which gives one JSON line for each."
            ),
        ),
    ],
    address: DeviceOption = "",
    model: Annotated[
        str, typer.Option(help="One of the device's models [default: its first].")
    ] = "",
    tenant: TenantOption = "",
    max_similarity: MaxSimilarityOption = 1.0,
    exact: ExactOption = False,
    fresh: Annotated[
        bool, typer.Option("--fresh", help="Bypass the frame filter and the caches.")
    ] = False,
    decision: Annotated[
        str,
        typer.Option(
            help=(
                "Force a decision, written as this command prints it: 'int8 x1 d2-e5' runs variant"
                " int8 to exit 1, stages 0 and 1 on the device, 2 to 4 on the edge and the rest in"
                " the cloud [default: the policy decides]."
            )
        ),
    ] = "",
    deadline: Annotated[
        str,
        typer.Option(
            metavar="TIME",
            help="Hard deadline, such as 300ms [default: the site's latency SLO and timeout].",
        ),
    ] = "",
    index: Annotated[
        int, typer.Option(min=0, help="Index of the example in an .npz or .csv file, from 0.")
    ] = 0,
    ink: Annotated[
        bool | None,
        typer.Option(
            "--ink/--no-ink",
            help=(
                "Prepare the image as a drawing of a digit: bright ink on dark, cropped to the"
                " ink, and smoothed [default: only for models of the data set digits]."
            ),
            show_default=False,
        ),
    ] = None,
    output: Annotated[
        Path | None,
        typer.Option(
            help=(
                "Save the output tensors to this .npz file. For a recording, write a copy with its"
                " boxes to this new .mp4, .mov or .mkv file [default: none]."
            )
        ),
    ] = None,
    rate: Annotated[
        float | None,
        typer.Option(
            min=0.001, help="Requests per second, with Poisson arrivals [default: one request]."
        ),
    ] = None,
    count: Annotated[
        int | None,
        typer.Option(
            min=1,
            help="Number of requests [default: 2000 with --rate, and all frames of a video].",
            show_default=False,
        ),
    ] = None,
    fps: Annotated[
        float | None,
        typer.Option(
            min=0.001, help="The most frames to answer in a second of video [default: all]."
        ),
    ] = None,
    is_live: Annotated[
        bool | None,
        typer.Option(
            "--live/--recording",
            help=(
                "Follow a live video's newest frames, or process every frame of a recording"
                " [default: detected]."
            ),
            show_default=False,
        ),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Send an image, arrays or a video to a running site.

    Prints the prediction, the decision and a latency breakdown; with --rate, misses and latencies.
    Exit code 1 if there is no response.

    A video gives one JSON line for each frame, and needs the extra `video`. For a stream or a
    camera, frames are dropped if the site cannot keep up, and a lost connection is reopened. To
    leave cameras running, with a live view and MQTT, use `drlctl cameras`.
    """
    from drlctl.client.client import Client
    from drlctl.client.responses import RequestFailed
    from drlctl.client.submitter import RequestOptions
    from drlctl.runtime.media.video import is_video
    from drlctl.runtime.messages import ANSWERED

    options = RequestOptions(
        model=model,
        tenant=tenant,
        max_similarity=max_similarity,
        decision=decision,
        deadline_s=parse_duration_s("--deadline", deadline) if deadline else None,
        index=index,
        ink=ink,
        exact=exact,
        fresh=fresh,
    )
    if rate is not None and output is not None:
        raise typer.BadParameter(
            "--rate saves no responses; leave out one of the two", param_hint="--output"
        )
    is_folder = Path(data).is_dir()
    has_frames = not is_folder and (is_video(data) or is_live is not None)
    _refuse_unused(rate, output, fps, is_folder=is_folder, has_frames=has_frames)
    with Client(address) as client:
        # `_print_frames` and `_summarise` end the command.
        if is_folder:
            _print_frames(_answer_images(client, Path(data), options), count)
        if has_frames:
            _print_frames(
                _answer_frames(client, data, options, fps, output, is_live=is_live), count
            )

        options["tensors"] = output is not None
        if rate is not None:
            count = count or DEFAULT_COUNT
            _summarise(client.repeat(Path(data), rate, count, **options), count, as_json=as_json)
        try:
            response = client.infer(Path(data), **options)
        except RequestFailed as exc:
            response = exc.response
        areas = _list_areas(client, response)
    if output is not None and response.tensors:
        _save(response.tensors, output)
    if as_json:
        _print_as_json(response, areas)
    else:
        _print_areas(areas)
        _show(response)
    raise typer.Exit(0 if response.outcome.status in ANSWERED else 1)


def _refuse_unused(
    rate: float | None, output: Path | None, fps: float | None, *, is_folder: bool, has_frames: bool
) -> None:
    """Raise a usage error if an option is given that does not apply to the kind of input."""
    if rate is not None and (is_folder or has_frames):
        raise typer.BadParameter("--rate is for a single input; a video has --fps")
    if output is not None and is_folder:
        raise typer.BadParameter("--output is for a single input or a recording, not for a folder")
    if fps is not None and not has_frames:
        raise typer.BadParameter("--fps is for a video; a single input has --rate")


def _print_frames(lines: Generator[dict[str, object]], count: int | None) -> NoReturn:
    """Print a line for each frame until the end or Ctrl-C, and then the totals to stderr."""
    from drlctl.runtime.host.logs import configure
    from drlctl.runtime.messages import ANSWERED

    configure()
    totals = Counter[str]()
    num_late = num_damaged = 0
    with contextlib.suppress(KeyboardInterrupt), contextlib.closing(lines):
        for line in itertools.islice(lines, count):
            print_line(line)
            if line["status"] not in ANSWERED:
                totals["failed"] += 1
            elif line["reused"] == "no":
                totals["computed"] += 1
            elif line["reused"] == "carried":
                totals["carried"] += 1
            else:
                totals["reused"] += 1
            num_late += line["status"] == "late"
            num_damaged += bool(line.get("damaged"))
    damaged = f", {num_damaged} damaged" if num_damaged else ""
    carried = f" {totals['carried']} carried," if totals["carried"] else ""
    note(
        f"{totals.total()} frames: {totals['computed']} computed,{carried}"
        f" {totals['reused']} reused, {totals['failed']} failed; {num_late} late{damaged}"
    )
    raise typer.Exit(1 if totals["failed"] else 0)


def _answer_images(
    client: Client, folder: Path, options: RequestOptions
) -> Generator[dict[str, object]]:
    from drlctl.frontends.video.folder import answer_images

    for file, result in answer_images(client, folder, options):
        yield {"file": str(file), **result.to_line()}


def _answer_frames(
    client: Client,
    source: str,
    options: RequestOptions,
    fps: float | None,
    copy: Path | None,
    *,
    is_live: bool | None,
) -> Generator[dict[str, object]]:
    """The line of each answered frame, which also goes into the annotated `copy`."""
    from drlctl.frontends.cameras.annotated_copy import write_copy
    from drlctl.frontends.video.pipeline import answer_frames

    answers = answer_frames(client, source, options, frames_per_s=fps, is_live=is_live)
    if copy is not None:
        answers = write_copy(answers, copy)
    with contextlib.closing(answers):
        for answered in answers:
            yield answered.to_line()


def _save(tensors: Mapping[str, np.ndarray], path: Path) -> None:
    """Write the tensors in the format of numpy.savez.

    That function itself takes names as keywords, and so rejects some names.
    """
    import numpy as np

    with zipfile.ZipFile(path, "w") as archive:
        for name, tensor in tensors.items():
            with archive.open(f"{name}.npy", "w", force_zip64=True) as file:
                np.save(file, tensor, allow_pickle=False)


def _summarise(outcomes: Iterable[Outcome], count: int, *, as_json: bool) -> NoReturn:
    """Wait for the outcomes or for Ctrl-C, and print their figures."""
    import numpy as np

    from drlctl.runtime.messages import ANSWERED

    latencies_s = []
    number = num_missed = 0
    with contextlib.suppress(KeyboardInterrupt), ProgressLine() as progress:
        for number, outcome in enumerate(outcomes, 1):
            num_missed += outcome.status != "ok"
            if outcome.status in ANSWERED:
                latencies_s.append(outcome.latency_s)
            progress("sending requests", number / count)
    p50_s, p95_s = np.quantile(latencies_s or [np.nan], (0.5, 0.95)).tolist()
    if as_json:
        print_json({"requests": number, "missed": num_missed, "p50_s": p50_s, "p95_s": p95_s})
    else:
        latency = (
            f"; latency: p50 {p50_s * 1e3:.1f} ms, p95 {p95_s * 1e3:.1f} ms" if latencies_s else ""
        )
        print_text(f"{number} requests, {num_missed} missed{latency}")
    raise typer.Exit(0 if latencies_s else 1)


def _describe(tensors: Mapping[str, np.ndarray]) -> list[dict[str, object]]:
    """Name, type, shape and range of each tensor."""
    return [
        {
            "name": name,
            "dtype": str(tensor.dtype),
            "shape": tensor.shape,
            **dict(zip(("lowest", "highest"), _find_range(tensor), strict=False)),
        }
        for name, tensor in tensors.items()
    ]


def _find_range(tensor: np.ndarray) -> tuple[float, ...]:
    """The lowest and the highest value; nothing for texts and empty tensors."""
    if tensor.size and tensor.dtype.kind != "U":
        return (float(tensor.min()), float(tensor.max()))
    return ()


def _format_values(tensor: np.ndarray) -> str:
    """The values of a small tensor, or the range of a large one."""
    if tensor.size > SHOWN_VALUES and (limits := _find_range(tensor)):
        return "from {:.4g} to {:.4g}".format(*limits)
    return " ".join(
        f"{value:.4g}" if isinstance(value, float) else str(value)
        for value in tensor.flat[:SHOWN_VALUES].tolist()
    )


def _list_areas(client: Client, response: InferenceResponse) -> list[ClassArea]:
    """The classes in a segmenter's map; none for other responses."""
    from drlctl.frontends.summary import list_areas
    from drlctl.runtime.artifacts.reading import CLASS_MAP

    if CLASS_MAP not in response.tensors:
        return []
    manifest = client.describe(response.model, response.version)
    return (
        list_areas(response.tensors[CLASS_MAP], manifest.classes) if manifest.is_segmenter else []
    )


def _print_as_json(response: InferenceResponse, areas: list[ClassArea]) -> None:
    described = msgspec.structs.asdict(response) | {"tensors": _describe(response.tensors)}
    print_json(described | {"areas": areas} if areas else described)


def _print_areas(areas: list[ClassArea]) -> None:
    """Print the classes that cover the most pixels, and the number of the others."""
    for area in areas[:SHOWN_OBJECTS]:
        print_text(f"class       {area.name}  ({area.share:.1%} of the pixels)")
    if len(areas) > SHOWN_OBJECTS:
        print_text(f"others      {len(areas) - SHOWN_OBJECTS} classes; --json has them all")


def _show(response: InferenceResponse) -> None:
    """Print a response: what the model predicts, how that was computed, and at what cost."""
    _print_prediction(response)
    _print_objects(response)
    _print_tensors(response)
    for left_out in response.notes:
        print_text(f"note        {left_out}")

    _print_origin(response)
    _print_costs(response)
    _print_latency_steps(response.outcome)


def _print_prediction(response: InferenceResponse) -> None:
    """Print the predicted class or labels, or why the request has failed."""
    from drlctl.runtime.messages import ANSWERED

    outcome = response.outcome
    if response.prediction is not None and response.confidence is not None:
        print_text(f"prediction  {response.prediction}  (confidence {response.confidence:.1%})")
        others = [
            f"{one.name} {one.probability:.1%}"
            for one in response.classes[1:]
            if one.probability >= SHOWN_FROM
        ]
        if others:
            print_text(f"others      {', '.join(others)}")
    elif outcome.status not in ANSWERED:
        print_text(f"failed      {outcome.status}: {outcome.message}")
    elif response.classes:
        labels = [f"{one.name} {one.probability:.1%}" for one in response.classes]
        print_text(f"labels      {', '.join(labels)}")


def _print_objects(response: InferenceResponse) -> None:
    """Print the first objects that a detector has found, and the number of the others."""
    for one in response.objects[:SHOWN_OBJECTS]:
        corners = " ".join(f"{corner:.0f}" for corner in one.corners)
        print_text(f"object      {one.name}  (confidence {one.probability:.1%})  at {corners}")

    num_others = len(response.objects) - SHOWN_OBJECTS
    if num_others > 0:
        print_text(f"others      {num_others} objects; --json has them all")


def _print_tensors(response: InferenceResponse) -> None:
    """Print the output tensors, except a classifier's only output, whose classes are printed."""
    if response.prediction is not None and len(response.tensors) <= 1:
        return

    for name, tensor in response.tensors.items():
        values = _format_values(tensor)
        print_text(f"output      {name}: {tensor.dtype}{list(tensor.shape)}  {values}")


def _print_origin(response: InferenceResponse) -> None:
    """Print what has produced the response, by which decision, and on which machines."""
    outcome = response.outcome
    if response.produced_by:
        exactness = "exact" if response.exact else "not exact"
        print_text(f"produced by {response.produced_by}  ({exactness})")
    if outcome.reused != "no":
        print_text(f"reused      {outcome.reused} on the {outcome.reused_at}")
    if outcome.decision is not None:
        print_text(f"decision    {outcome.decision.label()}  (by the {outcome.decided_by})")
    if response.computed_on:
        print_text(f"ran on      {response.computed_on}")


def _print_costs(response: InferenceResponse) -> None:
    """Print the latency, the device's energy and the bytes that were sent."""
    outcome = response.outcome
    remark = "  (late)" if outcome.status == "late" else ""
    print_text(
        f"latency     {outcome.latency_s * 1e3:.2f} ms of {outcome.deadline_s * 1e3:g} ms{remark}"
    )
    print_text(f"energy      {outcome.energy_joules * 1e3:.2f} mJ on the device (modelled)")
    print_text(
        f"sent        {outcome.link_bytes[0]} bytes over the uplink, {outcome.link_bytes[1]} over"
        " the wan"
    )
    if response.emulated:
        print_text(
            "note        tiers or links are EMULATED, so these times are not those of this host"
        )


def _print_latency_steps(outcome: Outcome) -> None:
    """Print the time of each step of the request, with a bar for its share."""
    from drlctl.client.inference import list_latency_steps

    total_s = max(outcome.breakdown.total_s(), 1e-9)
    rows = tuple(
        (name, f"{seconds * 1e3:.3f}", "#" * round(BAR_CHARS * seconds / total_s))
        for name, seconds in list_latency_steps(outcome)
    )
    if rows:
        print_text()
        print_table(("step", "ms", "share"), rows)
