"""A device's learner on a built model: what it learns, for whom, and what it keeps."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.runtime.artifacts.losses import LEARNED
from drlctl.runtime.errors import SystemFailure
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.node.workers.learner import FEATURES, Judged, Learner
from drlctl.runtime.protocol.events import Learning, Lesson, Run
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD, pack
from tests.runtime.models.colour_classifier import PALETTE, draw_photo, write_classifier
from tests.runtime.models.onnx_files import PLAIN, add

pytestmark = pytest.mark.slow

KEY = "colours"
SEEDS: Iterator[int] = itertools.count(1000)


@pytest.fixture(scope="module")
def engine(tmp_path_factory: pytest.TempPathFactory) -> Engine:
    folder = tmp_path_factory.mktemp("colours")
    file = write_classifier(folder)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DRLCTL_MODELS", str(folder / "models"))
        return add(file, unlabelled=str(folder / "samples"), variants=("fp32", "fp32-32", LEARNED), **PLAIN)


class Device:
    """A learner, with the part of a node that feeds it. The full model's class for colour k is `classes[k]`."""

    def __init__(self, engine: Engine, folder: Path | None = None) -> None:
        idle = threading.Event()
        idle.set()
        self.engine = engine
        self.learner = Learner({KEY: engine}, folder, idle)
        self.lesson = Lesson(model=KEY, tenant="till", agreement=0.99, may_learn=True)
        self.learner.take_lesson(self.lesson)

    def teach(self, count: int, colours: int = 4, *, is_random: bool = False) -> None:
        for seed in itertools.islice(SEEDS, count):
            label = np.random.default_rng(seed).integers(colours) if is_random else seed % colours
            logits = 10 * np.eye(len(PALETTE), dtype=np.float32)[[label]]
            file = np.frombuffer(draw_photo(seed, seed % colours), np.uint8)
            self.learner.take_lesson(replace(self.lesson, request_id=seed, payload=pack([file]), outputs=pack([logits])))

    def predict(self, colour: int, tenant: str = "till") -> Judged:
        manifest = self.engine.manifest
        pixels = manifest.decode(np.frombuffer(draw_photo(next(SEEDS), colour), np.uint8), LEARNED)
        start, stop, exit = manifest.whole_segment
        run = Run(
            request_id=0, model=KEY, variant=LEARNED, start=start, stop=stop, exit=exit, payload=NO_PAYLOAD, codec="identity", slowdown=1
        )
        return self.learner.finish(replace(run, agreement=0.99, tenant=tenant), self.engine.run(*FEATURES, [pixels]))

    @property
    def state(self) -> Learning:
        return next(each for each in self.learner.report() if each.tenant == "till")

    @property
    def offers_exit(self) -> bool:
        return any(each.option[0] == LEARNED for each in self.state.options)


@pytest.fixture(autouse=True)
def _weak_rival(monkeypatch: pytest.MonkeyPatch) -> None:
    """Colours are so easy that the lower resolution would never disagree."""
    monkeypatch.setattr("drlctl.runtime.node.workers.learner._find_rival_agreement", lambda _: 0.8)


def test_the_exit_is_offered_once_it_has_been_measured_on_unseen_requests(engine: Engine) -> None:
    device = Device(engine)
    device.teach(100)
    assert not device.offers_exit, "a head exists, but has had only 50 checks"
    device.teach(100)
    assert device.offers_exit

    verdicts = [device.predict(colour % 4) for colour in range(20)]
    assert [int(each.outputs[0].argmax()) for each in verdicts] == [colour % 4 for colour in range(20)]
    assert sum(each.is_risky for each in verdicts) <= 2


def test_an_exit_that_can_only_memorise_is_not_offered(engine: Engine) -> None:
    device = Device(engine)
    device.teach(200, is_random=True)
    assert not device.offers_exit
    assert device.state.agreement_alone < 0.5


def test_the_exit_is_withdrawn_when_it_stops_agreeing(engine: Engine) -> None:
    device = Device(engine)
    device.teach(200)
    device.teach(150, is_random=True)
    assert not device.offers_exit


def test_another_tenant_gets_nothing_of_it(engine: Engine) -> None:
    device = Device(engine)
    device.teach(60)
    device.predict(0)
    with pytest.raises(SystemFailure, match="has not learned"):
        device.predict(0, tenant="door")


def test_it_survives_a_restart_but_a_damaged_file_is_dropped(engine: Engine, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    Device(engine, tmp_path).teach(220)
    assert Device(engine, tmp_path).offers_exit

    (file,) = tmp_path.iterdir()
    assert file.name.startswith(engine.manifest.version)
    content = file.read_bytes()
    assert len(content) < 220 * 320, "it has 128 features and 6 logits for each example, and no image"
    for damaged in (b"", content[:-1], content[:-1] + bytes([content[-1] ^ 1])):
        file.write_bytes(damaged)
        caplog.clear()
        assert Device(engine, tmp_path).state.num_examples == 0
        assert "starts anew" in caplog.text
