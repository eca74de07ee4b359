"""Is every prediction of a real model that of the untouched model?

Each model is added with a poor sample, and then gets other inputs.

    pip install -e '.[timm]' 'tritonclient[http]' opencv-python-headless
    pip install --no-deps nudenet ddddocr rapidocr-onnxruntime silero-vad magika
    python -m benchmarks.models.exactness WORK INPUTS [NAME ...]

A joined device answers over HTTP under the default policy, first calmly and then under overload. A
second site may degrade, but its requests demand exact responses. The exit code is 1 after a
difference, a lossy choice, an error, or a load without a prediction. WORK keeps the logs and the
added models; delete WORK/NAME to add one again. real_models.py describes the folder INPUTS.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import numpy as np
from PIL import Image
from scipy.io import wavfile
from tritonclient.http import InferenceServerClient, InferInput
from tritonclient.utils import np_to_triton_dtype

from benchmarks.models import untouched
from benchmarks.models.real_models import DRLCTL, MODELS, Model, examples
from benchmarks.models.untouched import Tensors
from benchmarks.tables import Recorder, TableWriter
from drlctl.operate.local_site import find_free_port

SETTINGS = {"default": "", "degrade": "--degrade"}
TOLERANCE = 1e-3
"""A value may differ by this share of 1 + its own magnitude.

So scores count beside coordinates in the same tensor.
"""
LARGE_SIDE = 2400
"""Shorter side of the large JPEG file, in pixels. A decoder could read it at a quarter of that."""
NUM_AT_ONCE = 24
"""Requests of the overload."""
PATIENCE_S = 180.0
REFUSALS = (503, 504)
"""The statuses for overload and for a missed deadline."""


class Trial(NamedTuple):
    """How a model is added and asked."""

    read: Callable[[str, Path], Tensors]
    sample: str
    """`frames` of one camera with one typical image, `silences`, or `copies` of one input."""
    num_examples: int
    """The fastest models get so many that their number alone would prove a share below 1 %."""
    takes_files: bool = False
    options: str = ""
    tolerance: float = TOLERANCE


TRIALS = {
    "ResNet-18": Trial(untouched.read_for_timm, "frames", 16, takes_files=True),
    "ResNet-50": Trial(untouched.read_for_transformers, "frames", 4, takes_files=True),
    "ViT-B": Trial(untouched.read_for_transformers, "frames", 4, takes_files=True),
    "DETR": Trial(
        partial(untouched.read_for_transformers, size={"height": 320, "width": 320}),
        "frames",
        4,
        takes_files=True,
        options="--input 1x3x320x320",
    ),
    "UltraFace": Trial(untouched.read_for_ultraface, "frames", 16, takes_files=True),
    "YOLOv8n": Trial(untouched.read_for_yolov8, "frames", 16, takes_files=True),
    "YOLOX": Trial(untouched.read_for_yolox, "frames", 4, takes_files=True),
    "OCR-int8": Trial(untouched.read_for_captcha, "copies", 8),
    "PP-OCRv4-det": Trial(partial(untouched.read_for_paddle, height=320), "frames", 8),
    "PP-OCRv4-rec": Trial(partial(untouched.read_for_paddle, height=48), "copies", 8),
    "Silero-VAD": Trial(untouched.read_for_silero, "silences", 800),
    # Rounding to float32 alone causes 0.0014.
    "wav2vec2": Trial(untouched.read_sound, "silences", 4, takes_files=True, tolerance=0.01),
    "DistilBERT": Trial(untouched.read_text, "copies", 8),
    "MiniLM": Trial(untouched.read_text, "copies", 800),
    "Magika": Trial(untouched.read_for_magika, "copies", 800),
}


class Question(NamedTuple):
    name: str
    inputs: Tensors
    expected: Tensors


class Reply(NamedTuple):
    """A prediction with the status `ok`."""

    question: str
    difference: float
    how: dict[str, Any]
    """The `parameters` of the prediction."""


# ----------------------------------------------------------------
# Samples and questions


def write_sample(model: Model, inputs: Path, folder: Path) -> Path:
    """Write the poor sample, and return its folder or its file of arrays."""
    trial = TRIALS[model.name]
    sample = folder / "sample"
    sample.mkdir()
    frames = sorted((inputs / "camera").iterdir())
    first = min((inputs / model.inputs).iterdir())
    for index in range(trial.num_examples):
        if trial.sample == "frames":
            shutil.copy(frames[index], sample)
        elif trial.sample == "copies":
            shutil.copy(first, sample / f"{index}{first.suffix}")
        else:
            hiss = np.random.default_rng(index).integers(
                -2, 3, untouched.SAMPLING_RATE_HZ, np.int16
            )
            wavfile.write(sample / f"{index}.wav", untouched.SAMPLING_RATE_HZ, hiss)

    if trial.sample == "frames":  # a detector that finds nothing in any sample is refused
        shutil.copy(first, sample / f"typical{first.suffix}")
    if trial.takes_files:
        return sample
    requests = [trial.read(model.find_target(), file) for file in sorted(sample.iterdir())]
    np.savez(folder / "sample.npz", **examples(requests, len(requests)))
    return folder / "sample.npz"


def add_model(model: Model, inputs: Path, folder: Path) -> list[int]:
    """Add the model with its default variants, unless that is done.

    Returns the number of stages of each exit.
    """
    added = folder / "added.json"
    if not added.exists():
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        (folder / "classes.txt").write_text(model.classes)
        sample = write_sample(model, inputs, folder)
        options = f"{model.options} {TRIALS[model.name].options}".split()
        command = [
            *DRLCTL,
            "models",
            "add",
            model.find_target(),
            "--name",
            model.name,
            "--samples",
            str(sample),
            "--json",
            *options,
        ]
        with (folder / "add.log").open("w") as log:
            added.write_bytes(subprocess.check_output(command, cwd=folder, stderr=log))
    return json.loads(added.read_text())["exit_ends"]


def make_questions(model: Model, inputs: Path, folder: Path, num_inputs: int) -> list[Question]:
    """Inputs that the sample does not have, as tensors and as files.

    Images get a further one, a large JPEG file.
    """
    trial = TRIALS[model.name]
    target = model.find_target()
    network = untouched.load_network(target)
    files = sorted((inputs / model.inputs).iterdir())[1 : 1 + num_inputs]
    if trial.takes_files and trial.sample == "frames":
        image = Image.open(files[0]).convert("RGB")
        scale = LARGE_SIDE / min(image.size)
        image.resize((round(image.width * scale), round(image.height * scale))).save(
            folder / "large.jpg", quality=90
        )
        files.insert(0, folder / "large.jpg")

    questions = []
    for file in files:
        tensors = trial.read(target, file)
        expected = network(tensors)
        questions.append(Question(f"tensors of {file.name}", tensors, expected))
        if trial.takes_files:
            questions.append(
                Question(file.name, {"file": np.array([file.read_bytes()], object)}, expected)
            )
    return questions


# ----------------------------------------------------------------
# The site


def wait_for(condition: Callable[[], object], what: str) -> None:
    end_s = time.monotonic() + PATIENCE_S
    while not condition():
        if time.monotonic() > end_s:
            raise TimeoutError(f"waited {PATIENCE_S:g} s for {what}")
        time.sleep(0.2)


@contextmanager
def start_site(name: str, setting: str, folder: Path) -> Iterator[str]:
    """Start a new site with an edge and a joined device.

    Yields the device's URL for requests to the model.
    """
    controller, page, edge, device, http = (f"127.0.0.1:{find_free_port()}" for _ in range(5))
    with ExitStack() as stack:
        home = stack.enter_context(tempfile.TemporaryDirectory())
        environment = os.environ | {
            f"DRLCTL_{part}": f"{home}/{part}" for part in ("SITE", "MACHINE", "RUNTIME", "KEYS")
        }

        def start(command: str, ready: str) -> str:
            log = folder / f"{command.partition(' ')[0]}-{setting}.log"
            with log.open("w") as output:
                process = stack.enter_context(
                    subprocess.Popen(
                        [*DRLCTL, *command.split()],
                        stdout=output,
                        stderr=output,
                        env=environment,
                        cwd=home,
                    )
                )

            stack.callback(process.terminate)
            wait_for(
                lambda: ready in log.read_text() or process.poll() is not None,
                f"{ready!r} in {log}",
            )
            if process.poll() is not None:
                raise ChildProcessError(log.read_text())
            return log.read_text()

        printed = start(
            f"init {name} --listen tcp://{controller} --http {page} --node-listen tcp://{edge}"
            f" {SETTINGS[setting]}",
            "drlctl status",
        )
        token = next(word for word in printed.split() if word.startswith("device."))
        start(
            f"join {token} --name asked --folder device --listen tcp://{device} --http {http}",
            '"ready"',
        )
        yield f"http://{http}/v2/models/{name}/infer" + (
            "?exact=true" if setting == "degrade" else ""
        )


def ask(
    url: str, question: Question, deadline_s: float = PATIENCE_S, **options: str
) -> Reply | None:
    """Send a request as Triton's client does.

    None if the device refuses it. Raises ConnectionError for other errors.
    """
    inputs = [
        InferInput(name, values.shape, np_to_triton_dtype(values.dtype)).set_data_from_numpy(values)
        for name, values in question.inputs.items()
    ]
    body, json_bytes = InferenceServerClient.generate_request_body(
        inputs, parameters={"deadline_s": deadline_s, **options}
    )
    header = "Inference-Header-Content-Length"
    try:
        with urlopen(
            Request(url, body, {header: str(json_bytes)}), timeout=deadline_s + PATIENCE_S
        ) as response:
            result = InferenceServerClient.parse_response_body(
                response.read(), header_length=int(response.headers[header])
            )
    except HTTPError as error:
        with error:
            if error.code in REFUSALS:
                return None
            raise ConnectionError(
                f"status {error.code} for {question.name}: {error.read().decode()}"
            ) from error

    prediction = result.get_response()
    outputs = {output["name"]: result.as_numpy(output["name"]) for output in prediction["outputs"]}
    return Reply(
        question.name, measure_difference(outputs, question.expected), prediction["parameters"]
    )


def ask_edge(url: str, question: Question, exit_ends: list[int]) -> Reply:
    """Wait until the edge answers a request that names it.

    So it is also compared if the policy has no use for it.
    """
    replies = []

    def is_answered() -> bool:
        reply = ask(url, question, decision=f"fp32 x{len(exit_ends) - 1} d0-e{exit_ends[-1]}")
        if reply is not None and reply.how["computed_on"] == "edge":
            replies.append(reply)
        return bool(replies)

    wait_for(is_answered, "a prediction of the edge")
    return replies[0]


def overload(url: str, questions: list[Question], latency_s: float) -> list[Reply | None]:
    """Send many requests at once.

    A third has deadlines from hopeless to easy, which tempt the policy to save time.
    """
    deadlines_s = np.full(NUM_AT_ONCE, PATIENCE_S)
    deadlines_s[::3] = latency_s * np.geomspace(2, 2 * NUM_AT_ONCE, NUM_AT_ONCE // 3)
    with ThreadPoolExecutor(NUM_AT_ONCE) as pool:
        return list(pool.map(partial(ask, url), itertools.cycle(questions), deadlines_s.tolist()))


# ----------------------------------------------------------------
# The verdict


def measure_difference(outputs: Tensors, expected: Tensors) -> float:
    """The largest difference of any value, as a share of 1 + its magnitude.

    Infinite for NaN, a missing output or another shape.
    """
    if len(outputs) == len(expected) == 1:  # the only output of a PyTorch module has no name
        outputs = dict(zip(expected, outputs.values(), strict=True))
    largest = 0.0
    for name, values in expected.items():
        if name not in outputs or outputs[name].shape != values.shape:
            return np.inf
        differences = np.abs(outputs[name] - values) / (1 + np.abs(values))
        largest = max(largest, float(np.nan_to_num(differences, nan=np.inf, posinf=np.inf).max()))
    return largest


def find_lossy_choices(how: dict[str, Any], last_exit: int) -> set[str]:
    """The variant, exit, codec or reuse in a response's `parameters`, if it is lossy."""
    choices = {how["reused"]}
    if how["decision"]:
        variant, exit_taken, _cuts, *codec = how["decision"].split()
        choices |= {variant, exit_taken, *codec}
    return choices - {"no", "cache-exact", "fp32", f"x{last_exit}", "identity+lz4", "identity+zstd"}


def format_counts(counts: Counter[str]) -> str:
    return ", ".join(f"{name} {count}" for name, count in sorted(counts.items())) or "none"


def check_site(
    name: str,
    setting: str,
    questions: list[Question],
    exit_ends: list[int],
    folder: Path,
    *,
    table: TableWriter,
) -> bool:
    """Add a row to the table, and return whether it passes."""
    with start_site(name, setting, folder) as url:
        named = ask_edge(url, questions[-1], exit_ends)
        calm = [reply for question in questions if (reply := ask(url, question))]
        latency_s = statistics.median(reply.how["latency_s"] for reply in [named, *calm])
        busy = [reply for reply in overload(url, questions, latency_s) if reply]

    replies = [named, *calm, *busy]
    (folder / f"replies-{setting}.jsonl").write_text(
        "".join(f"{json.dumps(reply._asdict())}\n" for reply in replies)
    )
    num_equal = sum(reply.difference <= TRIALS[name].tolerance for reply in replies)
    lossy = Counter(
        choice for reply in replies for choice in find_lossy_choices(reply.how, len(exit_ends) - 1)
    )
    table.add(
        name,
        f"{TRIALS[name].num_examples} {TRIALS[name].sample}",
        setting,
        len(replies),
        num_equal,
        max(reply.difference for reply in replies),
        format_counts(Counter(reply.how["computed_on"] for reply in calm + busy)),
        len(questions) + NUM_AT_ONCE - len(calm + busy),
        format_counts(lossy),
    )
    return bool(calm and busy) and num_equal == len(replies) and not lossy


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    models = {model.name: model for model in MODELS}
    parser.add_argument("work", type=Path)
    parser.add_argument("inputs", type=Path)
    parser.add_argument(
        "names", nargs="*", default=list(models), help=f"all by default: {', '.join(models)}"
    )
    parser.add_argument(
        "--settings",
        nargs="+",
        choices=SETTINGS,
        default=list(SETTINGS),
        help="the sites to start; both by default",
    )
    parser.add_argument(
        "--num-inputs", type=int, default=4, help="inputs to ask each model about; 4 by default"
    )
    arguments = parser.parse_args()
    if unknown := set(arguments.names) - set(models):
        parser.error(f"expected some of {', '.join(models)}; got {', '.join(unknown)}")

    sys.path.append(str(arguments.inputs / "ultraface"))
    columns = (
        "model",
        "sample",
        "allowed",
        "ok",
        "equal",
        "largest difference",
        "the policy's places",
        "refused",
        "lossy choices",
    )
    table = Recorder().start_table(
        "exactness", "Responses against the untouched model's", dict.fromkeys(columns, ".1g")
    )
    failed = []
    for name in arguments.names:
        folder = arguments.work.resolve() / name
        os.environ["DRLCTL_CACHE"] = str(folder / "cache")
        try:
            exit_ends = add_model(models[name], arguments.inputs, folder)
            questions = make_questions(models[name], arguments.inputs, folder, arguments.num_inputs)
            verdicts = {
                setting: check_site(name, setting, questions, exit_ends, folder, table=table)
                for setting in arguments.settings
            }
            failed += [
                f"{name} ({setting})" for setting, has_passed in verdicts.items() if not has_passed
            ]
        except OSError, subprocess.CalledProcessError:
            traceback.print_exc()
            failed.append(f"{name} (error)")

    if failed:
        sys.exit(f"failed: {', '.join(failed)}; the logs and replies are in {arguments.work}")


if __name__ == "__main__":
    main()
