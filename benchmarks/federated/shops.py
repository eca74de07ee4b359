"""Three shops fine-tune the head of ResNet-18 while they answer requests.

They use the commands of docs/train/federated-learning.md.

    python -m benchmarks.federated.shops PHOTOS [--per-product 8] [--no-canary]

PHOTOS has the folders train, val and test, each with a subfolder of JPEG files for each product.
Two of the three shops sell a product, and each has half of its images in `train`. The edge has some
of `val`, to quantise the model. Requests are images of `test`.

Each host is a network namespace with an empty home folder. The first shop is behind NAT, and is
killed during the job. The exit code is 1 if a statement at the end is false. Needs what
benchmarks/operations/joining.py needs, the extras `hub` and `train`, and the Hugging Face hub.

The links are encrypted, so the kernel's counters judge what leaves a shop. Heartbeats and reports
vary, so the counters cannot exclude single images. A search of the other hosts' files adds to them.
"""

from __future__ import annotations

import argparse
import itertools
import json
import operator
import os
import random
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from huggingface_hub import constants, snapshot_download

from benchmarks.network.namespaces import Network, become_device
from benchmarks.operations.joining import NAT, Hosts, kill, tokens_of, until
from benchmarks.tables import Cell, Recorder, Share

PAGE = Path(__file__).parents[2] / "docs/train/federated-learning.md"
SHOPS = {"shop-a": "device", "shop-b": "shop-b", "shop-c": "shop-c"}
"""Shop -> its host in the network."""
KILLED = "shop-a"
UPLINK_MBIT = 4.0
PERIOD_S = 0.5
"""Time between two requests of a shop."""
NUM_JUDGED = 100
"""Requests of each shop before the job, and after the release. They are the same images."""
NUM_SAMPLES = 100
NUM_FEATURES = 512
"""Inputs of the last layer of ResNet-18."""
UNEXPLAINED_SHARE = 0.25
"""Limit for the bytes that nothing explains, as a share of a shop's images."""
LIMIT_S = 3600.0


def command(start: str, **words: str) -> list[str]:
    """The arguments of the page's command that begins with `start`.

    `words` replace words of the page's command.
    """
    (line,) = re.findall(rf"^\w+\$ +({re.escape(start)}.*)$", PAGE.read_text(), re.MULTILINE)
    return [words.get(word, word) for word in shlex.split(line, comments=True)[1:]]


def shuffled(folder: Path) -> list[Path]:
    images = sorted(folder.glob("*/*.jpg"))
    random.Random(0).shuffle(images)
    return images


def stock(photos: Path, work: Path, per_product: int | None) -> int:
    """Put the images and the class list into the home folders, and return the number of classes."""
    products = sorted(path.name for path in (photos / "train").iterdir())
    for place, product in enumerate(products):
        sellers = [shop for number, shop in enumerate(SHOPS) if number != place % len(SHOPS)]
        for image, shop in zip(
            sorted((photos / "train" / product).glob("*.jpg"))[:per_product],
            itertools.cycle(sellers),
        ):
            (work / shop / "photos" / product).mkdir(parents=True, exist_ok=True)
            shutil.copy(image, work / shop / "photos" / product)

    (work / "edge/samples").mkdir(parents=True)
    for image in shuffled(photos / "val")[:NUM_SAMPLES]:
        shutil.copy(image, work / "edge/samples")

    (work / "edge/classes.txt").write_text("\n".join(products))
    return len(products)


class Asked(NamedTuple):
    """A request, and the device's response or what curl says."""

    began_s: float
    ended_s: float
    image: Path
    response: dict[str, Any]

    @property
    def is_answered(self) -> bool:
        return "prediction" in self.response

    @property
    def is_correct(self) -> bool:
        return self.response.get("prediction") == self.image.parent.name


class Traffic(NamedTuple):
    """What a shop has sent until a time."""

    at_s: float
    sent_bytes: int
    """In all TCP segments, without their headers, as the kernel has counted them."""
    request_bytes: int
    """Of these, the requests that the device has offloaded, as their responses say."""


class Till(threading.Thread):
    """Sends a shop's requests with curl, until `stop`. `query` is appended to the address."""

    def __init__(self, network: Network, shop: str, images: Sequence[Path], query: str) -> None:
        super().__init__()
        self._on_host = partial(network.on, SHOPS[shop])
        self._images = images
        self._query = query
        self._stopping = threading.Event()
        self.asked: list[Asked] = []

    def ask(self, image: Path) -> Asked:
        *options, address = command("curl", **{"@photo.jpg": f"@{image}"})
        began_s = time.monotonic()
        done = subprocess.run(
            self._on_host("curl", "-sS", *options, address + self._query),
            capture_output=True,
            text=True,
            check=False,
        )
        return Asked(
            began_s,
            time.monotonic(),
            image,
            {"error": done.stderr} if done.returncode else json.loads(done.stdout),
        )

    def is_open(self) -> bool:
        return self.ask(self._images[0]).is_answered

    def judge(self) -> list[Asked]:
        return [self.ask(image) for image in self._images[:NUM_JUDGED]]

    def traffic(self) -> Traffic:
        (link,) = json.loads(
            subprocess.check_output(self._on_host("ip", "-json", "-stats", "link", "show", "far"))
        )
        # IP, TCP with time stamps, and Ethernet.
        header_bytes = 52 + (14 if link["link_type"] == "ether" else 0)
        sent = link["stats64"]["tx"]
        offloaded = sum(
            one.response["parameters"]["uplink_bytes"] for one in self.asked if one.is_answered
        )
        return Traffic(time.monotonic(), sent["bytes"] - header_bytes * sent["packets"], offloaded)

    def run(self) -> None:
        for image in itertools.cycle(self._images):
            self.asked.append(self.ask(image))
            if self._stopping.wait(self.asked[-1].began_s + PERIOD_S - time.monotonic()):
                return

    def stop(self) -> None:
        self._stopping.set()
        self.join()


class Seen(NamedTuple):
    """What the story has left behind."""

    before: list[Asked]
    during: list[Asked]
    """Without the requests to the killed shop while it was down."""
    after: list[Asked]
    traffic: list[dict[str, Traffic]]
    """By shop: at the start of the job, after its last round, and after the release."""


def succeed(hosts: Hosts, host: str, arguments: Sequence[str]) -> str:
    code, text = hosts.run(host, *arguments)
    if code:
        sys.exit(f"exit code {code}: {text}")
    return text


def open_shops(hosts: Hosts, stack: ExitStack) -> dict[str, subprocess.Popen[bytes]]:
    """Make the site, and return the node of each shop."""
    succeed(hosts, "edge", command("drlctl models add"))
    init = hosts.start("edge", *command("drlctl init"))
    stack.callback(kill, init)
    tokens_of(init)
    token = succeed(hosts, "edge", command("drlctl token new")).split()[2]
    return {
        shop: hosts.start(host, *command("drlctl join TOKEN", TOKEN=token, NAME=shop), home=shop)
        for shop, host in SHOPS.items()
    }


def story(
    hosts: Hosts, stack: ExitStack, tills: dict[str, Till], fit_options: Sequence[str]
) -> Seen:
    def wait_for(what: str, pattern: str) -> None:
        until(
            what, lambda: fit.poll() is not None or re.search(pattern, hosts.log("edge")), LIMIT_S
        )
        log = hosts.log("edge")
        if fit.returncode or not re.search(pattern, log):
            sys.exit(f"drlctl fit has ended, but its log does not say that {what}:\n{log[-2000:]}")

    def count() -> dict[str, Traffic]:
        return {shop: till.traffic() for shop, till in tills.items()}

    nodes = open_shops(hosts, stack)
    for shop, till in tills.items():
        until(f"{shop} answers", till.is_open, LIMIT_S)
    before = [one for till in tills.values() for one in till.judge()]
    traffic = [count()]
    for till in tills.values():
        till.start()
        stack.callback(till.stop)
    fit = hosts.start("edge", *command("drlctl fit"), *fit_options)
    wait_for("a round is done", r": round \d+,")
    killed_s = time.monotonic()
    kill(nodes[KILLED])
    wait_for(f"rounds go on without {KILLED}", f"goes without {KILLED}")
    hosts.start(SHOPS[KILLED], "join", home=KILLED)
    until(f"{KILLED} answers again", tills[KILLED].is_open, LIMIT_S)
    back_s = time.monotonic()
    wait_for("the job is done", r"100% \S+: round \d+,")
    traffic.append(count())
    wait_for("the new version is in use", r"release \d+ is in use")
    traffic.append(count())
    print("".join(f"  | {line}\n" for line in fit.communicate()[0].decode().splitlines()))
    for till in tills.values():
        till.stop()
    during = [
        one
        for shop, till in tills.items()
        for one in till.asked
        if shop != KILLED or one.ended_s < killed_s or one.began_s > back_s
    ]
    return Seen(before, during, [one for till in tills.values() for one in till.judge()], traffic)


def count_accuracy(asked: Sequence[Asked]) -> float:
    return fmean(one.is_correct for one in asked)


def read_clients(work: Path) -> list[list[str]]:
    """The shops that took part in each round."""
    (file,) = work.glob("edge/runs/*/rounds.jsonl")
    return [json.loads(line)["record"]["clients"] for line in file.read_text().splitlines()]


def list_figures(seen: Seen, clients: list[list[str]]) -> dict[str, Cell]:
    missed = Share(sum(KILLED not in names for names in clients), len(clients))
    return {
        "rounds missed by a device that was killed and restarted": missed,
        "accuracy of the new version on test photographs, %": 100 * count_accuracy(seen.after),
    }


def about_requests(seen: Seen) -> dict[str, bool]:
    """Statement -> whether it is true."""
    asked = [*seen.before, *seen.during, *seen.after]
    failures = Counter(str(one.response) for one in asked if not one.is_answered)
    places = Counter(one.response["parameters"]["computed_on"] for one in asked if one.is_answered)
    took_s = sorted(one.ended_s - one.began_s for one in seen.during)
    print(f"computed on: {dict(places)}; failures: {dict(failures.most_common(5))}")
    print(
        f"during job and release, curl took {took_s[len(took_s) // 2]:.2f} s in the median, and at"
        f" most {took_s[-1]:.2f} s"
    )
    print(
        f"{sum(one > 2.0 for one in took_s)} of these {len(took_s)} requests took more than the"
        " default deadline of 2 s"
    )
    old, new = count_accuracy(seen.before), count_accuracy(seen.after)
    return {
        f"served accuracy has risen: from {old:.1%} to {new:.1%} of {len(seen.after)} images": new
        > old,
        (
            f"no request to a running shop has failed: {failures.total()} of {len(asked)}"
        ): not failures,
    }


def about_the_job(seen: Seen, work: Path, num_classes: int) -> dict[str, bool]:
    """The same. Heartbeats and reports are taken to go on during the job as after it."""
    clients = read_clients(work)
    missed = sum(KILLED not in names for names in clients)
    statements = {
        f"{KILLED} has missed {missed} of {len(clients)} rounds, and has taken part again": missed
        > 0
        and KILLED in clients[-1]
    }
    for shop in SHOPS:
        start, end, later = (counts[shop] for counts in seen.traffic)
        job, rest = (
            Traffic._make(map(operator.sub, second, first, strict=True))
            for first, second in ((start, end), (end, later))
        )
        updates = 4 * (NUM_FEATURES + 1) * num_classes * sum(shop in names for names in clients)
        reports = (rest.sent_bytes - rest.request_bytes) * job.at_s / rest.at_s
        unexplained = job.sent_bytes - updates - job.request_bytes - reports
        own = sum(path.stat().st_size for path in work.glob(f"{shop}/photos/*/*"))
        print(
            f"{shop} has sent {job.sent_bytes / 1e6:.2f} MB in {job.at_s:.0f} s: updates"
            f" {updates / 1e6:.2f}, requests {job.request_bytes / 1e6:.2f}, heartbeats and reports"
            f" {reports / 1e6:.2f}"
        )
        statement = (
            f"little of {shop}'s traffic is unexplained: {unexplained / 1e6:.2f} MB, and its images"
            f" have {own / 1e6:.2f} MB"
        )
        statements[statement] = unexplained < UNEXPLAINED_SHARE * own

    holders = holders_of_images(work)
    statements[f"only their shop has files with training images: {holders}"] = holders == {
        shop: {shop} for shop in SHOPS
    }
    return statements


def holders_of_images(work: Path) -> dict[str, set[str]]:
    """For each shop, the home folders that hold a part of one of its images.

    A file counts if it contains 32 bytes from the second half of an image.
    """
    owners = {}
    for shop in SHOPS:
        for data in map(Path.read_bytes, work.glob(f"{shop}/photos/*/*")):
            owners[re.findall(rb"[^\n\0]{32}", data[len(data) // 2 :])[0]] = shop

    search = [
        "grep",
        "--recursive",
        "--only-matching",
        "--null",
        "--text",
        "--fixed-strings",
        "--file",
        "-",
    ]
    found = subprocess.check_output(
        search, input=b"\n".join(owners), cwd=work, env={**os.environ, "LC_ALL": "C"}
    )
    holders: dict[str, set[str]] = {shop: set() for shop in SHOPS}
    for line in found.split(b"\n")[:-1]:
        file, _, piece = line.partition(b"\0")
        holders[owners[piece]].add(Path(os.fsdecode(file)).parts[0])
    return holders


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("photos", type=Path)
    parser.add_argument(
        "--per-product", type=int, help="train on at most so many images of each product"
    )
    parser.add_argument(
        "--deadline-s",
        type=float,
        help="of the requests, for a busy host [default: the device's, 2 s]",
    )
    parser.add_argument(
        "--no-canary",
        action="store_true",
        help="release without the canary, which takes seven minutes",
    )
    given = parser.parse_args()

    # The namespaces do not reach the hub, so they use this host's cache of it.
    if "DRLCTL_IS_DEVICE" not in os.environ:
        snapshot_download(
            command("drlctl models add")[2].removeprefix("hf://"),
            allow_patterns=["*.json", "*.safetensors"],
        )
        os.environ["HF_HUB_CACHE"] = constants.HF_HUB_CACHE

    become_device()
    recorder = Recorder()
    work = Path(tempfile.mkdtemp(prefix="drlctl-shops-"))
    print(f"home folders and logs: {work}")
    num_classes = stock(given.photos, work, given.per_product)
    images = shuffled(given.photos.absolute() / "test")
    query = f"?deadline_s={given.deadline_s}" if given.deadline_s else ""
    with ExitStack() as stack:
        network = Network(stack)
        network.shell("modem", NAT.replace("\n", " "))
        network.set_link(UPLINK_MBIT)
        for host in list(SHOPS.values())[1:]:
            network.add_device(host, UPLINK_MBIT)
        tills = {
            shop: Till(network, shop, images[number :: len(SHOPS)], query)
            for number, shop in enumerate(SHOPS)
        }
        seen = story(Hosts(network, work), stack, tills, ["--no-canary"] if given.no_canary else [])

    print(f"the host's load is {os.getloadavg()[2]:.1f} on {os.cpu_count()} cores")
    statements = about_requests(seen) | about_the_job(seen, work, num_classes)
    for statement, is_true in statements.items():
        print(f"{'true ' if is_true else 'FALSE'}  {statement}")

    figures = list_figures(seen, read_clients(work))
    recorder.save_figures("shops", "Federated learning in three shops", figures)
    sys.exit(not all(statements.values()))


if __name__ == "__main__":
    main()
