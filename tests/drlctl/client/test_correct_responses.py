"""A user's models from `drlctl models add` to the responses of three live nodes."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pytest
from PIL import ExifTags, Image

from drlctl.client.client import Client
from drlctl.runtime.media.video import read_frames
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from tests.support.core.video_site import write_clip
from tests.support.live.cli import RunHere
from tests.support.live.node_thread import serving
from tests.support.live.own_models import node_config
from tests.support.live.waiting import wait_for_all_tiers
from tests.support.models.detectors import write_detector
from tests.support.models.onnx_files import COLOURS, EYE, arrays, paint, write

pytestmark = pytest.mark.timed


@contextmanager
def served(
    run_here: RunHere, folder: Path, *options: str
) -> Iterator[tuple[Client, list[str], str]]:
    """Add net.onnx and start three nodes.

    Yields a client, a decision for each pair of cuts, and the device's address.
    """
    done = run_here("models", "add", "net.onnx", "--json", *options, cwd=folder)
    assert done.returncode == 0, done.stderr
    added = json.loads(done.stdout)
    directory, end = Path(added["directory"]), added["exit_ends"][-1]
    with (
        serving(node_config("cloud", directory)) as cloud,
        serving(node_config("edge", directory, cloud.address)) as edge,
        serving(node_config("device", directory, edge.address)) as device,
        Client(device.address) as client,
    ):
        with Context() as context, Session(context, device.address) as session:
            wait_for_all_tiers(session)
        yield (
            client,
            [f"fp32 x0 d{p}-e{q}" for q in range(end + 1) for p in range(q + 1)],
            device.address,
        )


@pytest.fixture(autouse=True)
def _own_models(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each test has another net.onnx."""
    monkeypatch.setenv("DRLCTL_MODELS", str(tmp_path / "models"))


def test_boxes_have_names_and_the_coordinates_of_the_image(
    tmp_path: Path, run_here: RunHere
) -> None:
    """The object is at the side of a wide frame, which the camera has stored on its side."""
    write_detector(tmp_path)
    frame = Image.new("RGB", (640, 360))
    frame.paste("red", (10, 100, 130, 260))
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = 6
    frame.transpose(Image.Transpose.ROTATE_90).save(tmp_path / "frame.png", exif=exif)
    tensor = np.zeros((1, 3, 64, 64), np.float32)
    tensor[0, 0, 8:24, 4:12] = 1
    with served(run_here, tmp_path) as (client, decisions, address):
        for decision in decisions:
            response = client.infer(tmp_path / "frame.png", decision=decision, deadline_s=30)
            assert [(one.name, one.corners) for one in response.objects] == [
                ("tomato", pytest.approx((10, 100, 130, 260), abs=1))
            ]
            assert response.notes == ()
            whole = client.infer(
                tmp_path / "frame.png", decision=decision, deadline_s=30, tensors=True
            )
            assert (response.tensors, list(whole.tensors), whole.objects) == (
                {},
                ["y"],
                response.objects,
            )
            assert [
                one.corners
                for one in client.infer(tensor, decision=decision, deadline_s=30).objects
            ] == [(4, 8, 12, 24)]

        for data, bgr in (
            (frame, False),
            (np.asarray(frame), False),
            (np.asarray(frame)[..., ::-1], True),
        ):
            (found,) = client.infer(data, bgr=bgr, decision=decisions[0], deadline_s=30).objects
            assert found.corners == pytest.approx((10, 100, 130, 260), abs=1)

        shown = run_here(
            "infer", "frame.png", "--address", address, "--deadline", "30s", cwd=tmp_path
        ).stdout
    assert "object      tomato  (confidence 100.0%)  at 10 100 130 260" in shown


def test_the_background_is_no_object_and_probabilities_stay(
    tmp_path: Path, run_here: RunHere
) -> None:
    """A face detector returns scores and boxes, as SSD does."""
    body = (
        f"{COLOURS}  nothing = MatMul(rgb, w)  z = Add(nothing, logits)  scores = Softmax(z)  boxes"
        " = Add(nothing, corners)"
    )
    weights = {
        "logits": np.log(np.float32([[[9, 1], [1, 4]]])),
        "corners": np.float32([[[0, 0, 1, 1], [0.25, 0.5, 0.5, 1]]]),
    }
    signature = "(float[1,3,16,16] x) => (float[1,2,2] scores, float[1,2,4] boxes)"
    write(tmp_path, f"{signature} {{ {body} }}", w=np.zeros((3, 1), np.float32), **weights)
    Image.new("RGB", (200, 100)).save(tmp_path / "wide.png")
    with served(
        run_here, tmp_path, "--preprocess", "imagenet", "--samples", paint(tmp_path, red="red")
    ) as (
        client,
        decisions,
        _,
    ):
        response = client.infer(
            tmp_path / "wide.png", decision=decisions[0], deadline_s=30, tensors=True
        )

    assert [(one.number, one.corners) for one in response.objects] == [(1, (50, 50, 100, 100))]
    np.testing.assert_allclose(response.tensors["scores"], [[[0.9, 0.1], [0.2, 0.8]]], rtol=1e-5)


def test_inputs_and_outputs_of_any_length_pass_all_nodes(tmp_path: Path, run_here: RunHere) -> None:
    """Doubles, booleans, an empty response and infinity arrive as they are.

    A wrong input fails alone.
    """
    body = (
        "a = MatMul(x, w)  b = Neg(a)  c = MatMul(b, w)  d = Neg(c)  e = MatMul(d, w)  kept ="
        " Compress<axis=0>(e, keep)  y = Log(kept)"
    )
    write(tmp_path, f"(double[T,3] x, bool[T] keep) => (double[N,3] y) {{ {body} }}", w=np.eye(3))
    example = arrays(tmp_path, x=np.ones((1, 4, 3)), keep=np.ones((1, 4), bool))
    with served(run_here, tmp_path, "--example", example) as (client, decisions, address):
        assert len(decisions) > 3
        for decision in decisions:
            for keep in ([True, False], [False] * 7):
                response = client.infer(
                    {"x": np.eye(len(keep), 3), "keep": np.array(keep)},
                    decision=decision,
                    deadline_s=30,
                )
                assert response.tensors["y"].tolist() == [[0, -np.inf, -np.inf]] * sum(keep)

        np.savez(tmp_path / "none.npz", x=np.ones((1, 2, 3)), keep=np.zeros((1, 2), bool))
        assert (
            "y: float64[0, 3]"
            in run_here(
                "infer", "none.npz", "--address", address, "--deadline", "30s", cwd=tmp_path
            ).stdout
        )


def test_a_model_that_cannot_be_cut_is_offloaded_whole(tmp_path: Path, run_here: RunHere) -> None:
    """It takes and returns texts."""
    body = (
        'y = ai.onnx.ml.LabelEncoder<keys_strings=["süß"], values_strings=["doux"],'
        ' default_string="?">(words)'
    )
    write(tmp_path, f"(string[N] words) => (string[N] y) {{ {body} }}")
    with served(run_here, tmp_path, "--example", arrays(tmp_path, words=["sauer"])) as (
        client,
        decisions,
        _,
    ):
        responses = [
            client.infer(np.array(["süß", "x"]), decision=decision, deadline_s=30)
            .tensors["y"]
            .tolist()
            for decision in decisions
        ]
    assert responses == [["doux", "?"]] * 3


def test_add_and_show_print_what_is_assumed(tmp_path: Path, run_here: RunHere) -> None:
    """With the numbers. A list of classes may begin with the mark that Windows writes."""
    write(
        tmp_path,
        f"(float[1,3,16,16] x) => (float[1,3] y) {{ {COLOURS}  y = MatMul(rgb, w) }}",
        w=EYE,
    )
    (tmp_path / "names.txt").write_text("\ufeff0 red\n2 blue\n\n", encoding="utf-8")
    added = run_here(
        "models",
        "add",
        "net.onnx",
        "--preprocess",
        "imagenet",
        "--bgr",
        "--classes",
        "names.txt",
        cwd=tmp_path,
    ).stdout
    for text in (added, run_here("models", "show", "net", cwd=tmp_path).stdout):
        lines = [" ".join(line.split()) for line in text.splitlines()]
        assert {
            "--fit assumed crop: only the centre is kept",
            "--mean imagenet 0.406,0.456,0.485",
            "--rgb, --bgr option bgr",
            "--classes option red | 1 | blue",
        } <= set(lines)
        assert "note: no int8 variant, because there are no data to calibrate it" in lines


def test_an_edge_responds_to_a_videos_packets_as_to_its_pixels(
    run_here: RunHere, tmp_path: Path
) -> None:
    write(tmp_path, f"(float[1,3,96,96] x) => (float[1,3] rgb) {{ {COLOURS} }}")
    frames = list(read_frames(write_clip(tmp_path / "gate.mp4", count=12, bf="2")))[::2]
    with served(run_here, tmp_path, "--preprocess", "0-1") as (client, decisions, _):
        on_edge = [decision for decision in decisions if " d0-" in decision][-1]
        pixels, camera = (
            [
                client.infer(frame, stream=codec, decision=f"{on_edge} {codec}", deadline_s=30.0)
                for frame in frames
            ]
            for codec in ("identity", "camera")
        )

    assert {response.outcome.decision.codec for response in camera} == {"camera"}
    np.testing.assert_equal(
        [response.tensors for response in camera], [response.tensors for response in pixels]
    )
