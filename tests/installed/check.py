"""Use an installed drlctl as a new user does: serve models, and send an image, a text and a video.

`make newest` runs this in an empty folder, with the Python of an installation that has neither the
checkout nor the packages of the tests.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import av
import numpy as np
import onnx
from PIL import Image

import drlctl

COLOURS = ["red", "lime", "blue"]
WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "red", "green"]
LIMIT_S = 60


def run(*arguments: str) -> str:
    command = [Path(sys.executable).with_name("drlctl"), *arguments]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=5 * LIMIT_S)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def save_model(name: str, text: str, metadata: dict[str, str]) -> None:
    model = onnx.parser.parse_model(f'<ir_version: 8, opset_import: ["": 17]> net {text}')
    onnx.helper.set_model_props(model, metadata)
    onnx.save(model, name)


def add_colour_model() -> None:
    text = """(float[1,3,16,16] x) => (float[1,3] y) {
        pooled = GlobalAveragePool(x)  rgb = Flatten(pooled)  y = Softmax(rgb)
    }"""
    save_model("colours.onnx", text, {"names": json.dumps(COLOURS)})
    run("models", "add", "colours.onnx", "--preprocess", "0-1")


def add_token_model() -> None:
    """A model that returns its eight tokens, their mask and their types."""
    text = """(int64[1,8] input_ids, int64[1,8] attention_mask, int64[1,8] token_type_ids)
    => (float[1,24] y) {
        joined = Concat<axis=1>(input_ids, attention_mask, token_type_ids)  y = Cast<to=1>(joined)
    }"""
    save_model("tokens.onnx", text, {})
    vocabulary = {word: number for number, word in enumerate(WORDS)}
    tokenizer = {
        "version": "1.0",
        "added_tokens": [],
        "truncation": {"max_length": 4, "strategy": "LongestFirst", "stride": 0},
        "pre_tokenizer": {"type": "Whitespace"},
        "post_processor": {"type": "BertProcessing", "cls": ["[CLS]", 2], "sep": ["[SEP]", 3]},
        "model": {"type": "WordLevel", "vocab": vocabulary, "unk_token": "[UNK]"},
    }
    Path("tokenizer.json").write_text(json.dumps(tokenizer))
    run("models", "add", "tokens.onnx", "--prediction-type", "tensors")


def check_image() -> None:
    Image.new("RGB", (40, 30), "blue").save("photo.jpg")
    response = json.loads(run("infer", "photo.jpg", "--deadline", f"{LIMIT_S}s", "--json"))
    assert (response["prediction"], response["exact"]) == ("blue", True), response


def check_video() -> None:
    with av.open("clip.mp4", "w") as video:
        track = video.add_stream("mpeg4", rate=5, width=32, height=32)
        for colour in COLOURS:
            video.mux(track.encode(av.VideoFrame.from_image(Image.new("RGB", (32, 32), colour))))
        video.mux(track.encode())

    lines = run("infer", "clip.mp4", "--deadline", f"{LIMIT_S}s").splitlines()
    assert [json.loads(line)["prediction"] for line in lines] == COLOURS, lines


def check_texts(client: drlctl.Client) -> None:
    padded = client.infer("green blue red", deadline_s=LIMIT_S)
    np.testing.assert_array_equal(
        padded.tensors["y"].reshape(3, 8),
        [[2, 5, 1, 4, 3, 0, 0, 0], [1, 1, 1, 1, 1, 0, 0, 0], [0] * 8],
    )
    assert not padded.notes, padded.notes

    truncated = client.infer({"text": "red " * 9, "text_pair": "green green"}, deadline_s=LIMIT_S)
    np.testing.assert_array_equal(
        truncated.tensors["y"].reshape(3, 8),
        [[2, 4, 4, 4, 3, 5, 5, 3], [1] * 8, [0, 0, 0, 0, 0, 1, 1, 1]],
    )
    assert "truncated" in truncated.notes[0], truncated.notes


def check_doctor() -> None:
    checks = {check["name"]: check for check in json.loads(run("doctor", "--json"))["checks"]}
    for name in ("packages", "extra site", "extra video"):
        assert checks[name]["verdict"] == "ok", checks[name]
        print(checks[name]["detail"])


if __name__ == "__main__":
    assert Path(drlctl.__file__).is_relative_to(sys.prefix), drlctl.__file__
    check_doctor()

    add_colour_model()
    with drlctl.up("colours"):
        check_image()
        check_video()

    add_token_model()
    with drlctl.up("tokens") as client:
        check_texts(client)
    print("an image, a video and two texts got correct responses")
