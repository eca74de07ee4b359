"""Other makers' libraries on a slow device, without and with `drlctl.patch_onnxruntime()`.

    pip install rapidocr-onnxruntime piper-tts silero-vad ultralytics
    pip install magika fastembed skl2onnx ddddocr
    python -m benchmarks.models.libraries WORK --voice VOICE.onnx --yolo YOLO.onnx

VOICE is a voice of Piper, and YOLO a pose or segmentation model. WORK keeps the added models and
the logs. The application and its device share a quota of one core, which needs root, and the server
has another core. The kernel limits their link in both directions. Plain and patched calls take
turns, and their mean times include pre- and postprocessing. Each row has new sessions, whose first
call is not timed. The run fails if any result differs. The idle node slows plain calls down a
little. So the speed-up is against `alone`, their CPU time divided by the quota.
"""

from __future__ import annotations

import argparse
import io
import logging
import os
import shlex
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext
from functools import cache, partial
from importlib import import_module
from itertools import cycle
from logging.handlers import BufferingHandler
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

import drlctl  # isort: skip  # before onnxruntime, so that models with noise are offloaded
import numpy as np
import onnxruntime
from PIL import Image, ImageDraw

from benchmarks.network.namespaces import Network, Site, become_device
from benchmarks.serving.busy_site.machines import CGROUPS
from benchmarks.serving.busy_site.quotas import set_quota
from benchmarks.tables import Cell, Recorder
from drlctl.operate.founding import issue_token
from drlctl.releases.publishing import publish
from drlctl.runtime.messages import ANSWERED, StatusReport
from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from drlctl.site.local_nodes import find_device

TEXT = (
    "The quick brown fox\njumps over the lazy dog,\nwhile five boxing wizards\nwatch from the hill."
)
LINKS_MBIT = {"LAN": 1000, "slow": 1, "killed": 1000}
"""Situation -> the rate of the link."""
LEAST_S, LONGEST_S = 3.0, 25.0
"""The plain calls of a row take between these times, whatever --calls says."""
PLAIN_RUN = onnxruntime.InferenceSession.run

Call = Callable[[], list[Any]]
"""Runs a library on its next input, and returns the results as arrays."""


class OneThread(onnxruntime.SessionOptions):  # type: ignore[misc]  # ONNX Runtime has no types
    """The default on a machine with one core.

    Further threads would use up the quota by spinning, and slow the plain calls down.
    """

    def __init__(self) -> None:
        super().__init__()
        self.intra_op_num_threads = 1


def draw_page() -> bytes:
    page = Image.new("RGB", (736, 736), "white")
    ImageDraw.Draw(page).text((40, 40), TEXT, "black", font_size=44, spacing=90)
    file = io.BytesIO()
    page.save(file, "jpeg")
    return file.getvalue()


def load_magika() -> Call:
    magika = import_module("magika").Magika()
    files = cycle(sorted(Path(__file__).parents[1].glob("*/[a-z]*.py")))

    def call() -> list[Any]:
        found = magika.identify_path(next(files))
        return [list(found.output.label.encode()), found.score]

    return call


def load_text_embedder(folder: Path | None) -> Call:
    model = import_module("fastembed").TextEmbedding(
        "sentence-transformers/all-MiniLM-L6-v2", specific_model_path=folder
    )
    return lambda: list(model.embed(TEXT.splitlines()))


def load_image_embedder(folder: Path | None) -> Call:
    model = import_module("fastembed").ImageEmbedding(
        "Qdrant/resnet50-onnx", specific_model_path=folder
    )
    page = Image.open(io.BytesIO(draw_page()))
    return lambda: list(model.embed([page]))


@cache
def train_pipeline() -> bytes:
    """A text classifier of scikit-learn. Its graph takes strings, and returns strings and maps."""
    from sklearn.ensemble import RandomForestClassifier
    from sklearn.feature_extraction.text import TfidfVectorizer
    from sklearn.pipeline import make_pipeline

    rows = [
        (line, topic)
        for topic in ("assignment", "execmodel", "import")
        for line in topics[topic].splitlines()
        if line.isascii()
    ]
    pipeline = make_pipeline(TfidfVectorizer(), RandomForestClassifier(random_state=0)).fit(
        *zip(*rows, strict=True)
    )
    texts = import_module("skl2onnx.common.data_types").StringTensorType([None, 1])
    model = import_module("skl2onnx").convert_sklearn(
        pipeline, "topics", [("texts", texts)], options={TfidfVectorizer: {"locale": "C"}}
    )
    return bytes(model.SerializeToString())


def load_scikit_learn() -> Call:
    session = onnxruntime.InferenceSession(train_pipeline())
    lines = [[line] for line in topics["types"].splitlines()[:500] if line.isascii()]

    def call() -> list[Any]:
        labels, maps = session.run(None, {"texts": lines})
        return [list("".join([*labels, *maps[0]]).encode()), [list(each.values()) for each in maps]]

    return call


def load_ddddocr() -> Call:
    detector = import_module("ddddocr").DdddOcr(det=True, ocr=False, show_ad=False)
    page = draw_page()
    return lambda: [detector.detection(page)]


def load_rapidocr() -> Call:
    page = draw_page()
    engine = import_module("rapidocr_onnxruntime").RapidOCR()
    return lambda: [
        part for box, text, score in engine(page)[0] for part in (box, list(text.encode()), score)
    ]


def load_piper(file: Path) -> Call:
    """Without its noise, a voice always gives the same samples."""
    piper = import_module("piper")
    voice = piper.PiperVoice.load(file)
    config = piper.SynthesisConfig(noise_scale=0.0, noise_w_scale=0.0)
    return lambda: [
        chunk.audio_float_array for chunk in voice.synthesize(TEXT.replace("\n", " "), config)
    ]


def load_silero(voice: Path) -> Call:
    """A call takes 512 samples, and the state of the call before."""
    model = import_module("silero_vad").load_silero_vad(onnx=True)
    speech = load_piper(voice)()[0]
    chunks = cycle(import_module("torch").from_numpy(speech).split(512)[:-1])
    return lambda: [model(next(chunks), 16_000).numpy()]


def load_yolo(file: Path) -> Call:
    ultralytics = import_module("ultralytics")
    model = ultralytics.YOLO(file)
    photo = Image.open(ultralytics.ASSETS / "zidane.jpg")

    def call() -> list[Any]:
        (found,) = model(photo, verbose=False)
        return [found.boxes.data.numpy(), (found.masks or found.keypoints).data.numpy()]

    return call


def call_unpatched(call: Call) -> list[Any]:
    """The patch also reaches the sessions that existed before it."""
    patched_run = onnxruntime.InferenceSession.run
    onnxruntime.InferenceSession.run = PLAIN_RUN
    try:
        return call()
    finally:
        onnxruntime.InferenceSession.run = patched_run


def add_models(loaders: dict[str, Callable[[], Call]], work: Path) -> list[Path]:
    """Run the commands that the sessions advise, and return the models' folders."""
    os.environ["DRLCTL_CAPTURE"] = str(work / "captured")
    advice = BufferingHandler(100)
    logging.getLogger("drlctl").addHandler(advice)
    for load in loaders.values():
        load()()

    folders = []
    for record in advice.buffer:
        command = shlex.split(record.getMessage().split("`")[1])
        name = command[-1]
        if not any(work.glob(f"models/{name}-*")):
            subprocess.run([sys.executable, "-m", *command], check=True, stdout=sys.stderr)
        folders.append(ensure_model(name))
    return folders


def lay_cable(network: Network) -> None:
    """Bypass the delaying wire between device and modem, which is too slow for a LAN."""
    network.shell("modem", f"ip link add name cable type veth peer name cable netns {os.getpid()}")
    for host, wire, number in (("modem", "near", 2), ("device", "far", 1)):
        network.shell(
            host,
            f"ip address flush dev {wire}; ip address add {network.ip(1, number)}/24 dev cable; ip"
            " link set cable up",
        )
    network.shell("device", f"ip route replace default via {network.ip(1, 2)}")


def set_link(network: Network, mbit: float) -> None:
    for interface in ("neck", "cable"):
        network.shell(
            "modem",
            f"tc qdisc replace dev {interface} root tbf rate {mbit}mbit burst"
            f" {max(1600, 200 * mbit)} latency 200ms",
        )


@contextmanager
def make_group(parent: Path, share: float) -> Iterator[Path]:
    """A control group with a share of one core."""
    group = parent / f"libraries-{os.getpid()}"
    group.mkdir()
    try:
        set_quota(group, share)
        yield group
    finally:
        (parent / "cgroup.procs").write_text(str(os.getpid()))
        while (group / "cgroup.procs").read_text():  # the workers of the device end after it
            time.sleep(0.2)
        group.rmdir()


def move_to(group: Path, core: int) -> None:
    """Run this process and its further children in a control group, and on a core."""
    (group / "cgroup.procs").write_text(str(os.getpid()))
    os.sched_setaffinity(0, [core])


def ask_device() -> StatusReport:
    with Context() as context, Session(context, find_device()) as device:
        return device.status()


def wait_for_speeds() -> None:
    """Wait until the device and the server have measured all models."""
    while (
        sum(all(map(node.get_slowdown, node.versions.values())) for node in ask_device().telemetry)
        < 2
    ):
        time.sleep(1.0)


def count_offloaded() -> int:
    return sum(
        kind.num_requests
        for kind in ask_device().decisions
        if "edge" in kind.place and kind.status in ANSWERED
    )


def kill_during_request(site: Site, is_over: threading.Event) -> None:
    """Kill the server as soon as it has accepted another request, or else at the end of the row."""
    with site.client("edge") as edge:
        before = edge.status().counters.get("requests")
        while edge.status().counters.get("requests") == before:
            if is_over.wait(0.01):
                break
    site.kill("edge")


def compare(plain: Call, patched: Call, num_calls: int, share: float) -> list[Cell]:
    """The cells of a row. Raises AssertionError if the results differ."""
    times_s: dict[Call, list[float]] = {plain: [], patched: []}
    cpu_s: dict[Call, list[float]] = {plain: [], patched: []}
    difference = 0.0
    while sum(times_s[plain][1:]) < (LONGEST_S if len(times_s[plain]) <= num_calls else LEAST_S):
        results = []
        for call, own_s in times_s.items():
            began_at_s = time.perf_counter()
            cpu_before_s = time.process_time()
            results.append(call())
            cpu_s[call].append(time.process_time() - cpu_before_s)
            own_s.append(time.perf_counter() - began_at_s)
        for expected, found in zip(*results, strict=True):
            np.testing.assert_allclose(found, expected, rtol=1e-4, atol=1e-4)
            difference = max(difference, np.abs(np.subtract(found, expected)).max())

    plain_s, patched_s = (np.mean(own_s[1:]) for own_s in times_s.values())
    alone_s = np.mean(cpu_s[plain][1:]) / share
    times_ms = [1e3 * float(time_s) for time_s in (alone_s, plain_s, patched_s)]
    return [len(times_s[plain]) - 1, *times_ms, float(alone_s / patched_s), difference]


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    for name in ("work", "--voice", "--yolo"):
        parser.add_argument(name, type=lambda text: Path(text).absolute())

    for name in ("--text-embedder", "--image-embedder"):
        parser.add_argument(
            name, type=Path, help="a folder with fastembed's model; by default it downloads one"
        )

    parser.add_argument("--share", type=float, default=0.25, help="the device's share of a core")
    parser.add_argument(
        "--cgroup",
        type=Path,
        default=CGROUPS / "cpu" if (CGROUPS / "cpu").exists() else CGROUPS,
        help="parent group",
    )
    parser.add_argument("--calls", type=int, default=30, help="timed calls in each row")
    parser.add_argument("--situations", nargs="*", choices=LINKS_MBIT, default=list(LINKS_MBIT))
    parser.add_argument("--libraries", nargs="*", help="such as Piper YOLO; by default all")
    return parser


def choose_loaders(
    args: argparse.Namespace, parser: argparse.ArgumentParser
) -> dict[str, Callable[[], Call]]:
    """The loader of each chosen library. Exits if one lacks its model file."""
    loaders: dict[str, Callable[[], Call]] = {
        "RapidOCR": load_rapidocr,
        "Piper": partial(load_piper, args.voice),
        "Silero VAD": partial(load_silero, args.voice),
        "YOLO": partial(load_yolo, args.yolo),
        "Magika": load_magika,
        "fastembed text": partial(load_text_embedder, args.text_embedder),
        "fastembed image": partial(load_image_embedder, args.image_embedder),
        "scikit-learn": load_scikit_learn,
        "ddddocr": load_ddddocr,
    }
    loaders = {name: loaders[name] for name in args.libraries or loaders}
    for name, file in {"Piper": "voice", "Silero VAD": "voice", "YOLO": "yolo"}.items():
        if name in loaders and not vars(args)[file]:
            parser.error(f"{name} needs --{file}; give it, or choose other --libraries")
    return loaders


def start_missing_nodes(site: Site, cgroup: Path, device_group: Path, cores: list[int]) -> None:
    """Start the edge and the device, unless they run. Only the device gets the quota."""
    if "edge" not in site.processes:
        move_to(cgroup, cores[-1])
        site.start_node("edge")
        move_to(device_group, cores[0])
    if "device" not in site.processes:
        site.start("device", "device", "join")


@contextmanager
def kill_server_meanwhile(site: Site) -> Iterator[None]:
    """Kill the server during a request of the block, or else at its end."""
    with ThreadPoolExecutor() as pool, ExitStack() as stack:
        is_over = threading.Event()
        stack.callback(pool.submit(kill_during_request, site, is_over).result)
        stack.callback(is_over.set)
        yield


def main() -> None:
    parser = make_parser()
    args = parser.parse_args()
    become_device()
    recorder = Recorder()
    machines = args.work / "machines"
    shutil.rmtree(machines, ignore_errors=True)
    machines.mkdir(parents=True)
    os.environ.update(
        DRLCTL_MODELS=str(args.work / "models"),
        DRLCTL_MACHINE=str(machines / "device"),
        DRLCTL_SITE=str(machines / "none"),
    )
    cores = sorted(os.sched_getaffinity(0))
    onnxruntime.SessionOptions = onnxruntime.capi._pybind_state.get_default_session_options = (
        OneThread
    )
    loaders = choose_loaders(args, parser)

    plain = {
        (situation, name): partial(call_unpatched, load())
        for situation in args.situations
        for name, load in loaders.items()
    }
    for (_, name), call in plain.items():
        if name == "YOLO":
            call()  # it creates its session at the first call

    drlctl.patch_onnxruntime()
    first, *others = add_models(loaders, args.work)
    with ExitStack() as stack:
        group = stack.enter_context(make_group(args.cgroup, args.share))
        network = Network(stack)
        lay_cable(network)
        site = Site(network, machines, first, 'extends = "local"')
        publish(site.folder, others, mode="direct")
        move_to(args.cgroup, cores[-1])
        site.start_controller()

        # Fetches the models.
        token = issue_token(site.folder, "device", 3600.0)[0]
        site.start("device", "device", "join", token, "--name", "device")

        table = recorder.start_table(
            "libraries",
            "Calls of libraries, without and with drlctl's patch",
            dict.fromkeys(("situation", "library", "calls"), "")
            | dict.fromkeys(("alone ms", "plain ms", "patched ms"), ".1f")
            | {"speed-up": ".2f", "difference": ".1g", "offloaded": ""},
        )
        for situation in args.situations:
            site.kill("device")  # so that it knows nothing of the link before
            set_link(network, LINKS_MBIT[situation])
            for name, load in loaders.items():
                start_missing_nodes(site, args.cgroup, group, cores)
                wait_for_speeds()
                before = count_offloaded()
                with kill_server_meanwhile(site) if situation == "killed" else nullcontext():
                    cells = compare(plain[situation, name], load(), args.calls, args.share)
                table.add(situation, name, *cells, count_offloaded() - before)


if __name__ == "__main__":
    main()
