"""Tests that send the same generated requests to real Triton and to drlctl. docs/deploy/requests.md
lists the differences.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays
from msgspec.structs import replace

from drlctl.frontends.inference_protocol import MAX_BATCH_SIZE
from drlctl.operate.local_site import find_free_port
from drlctl.runtime.artifacts.tensor_types import DATATYPES
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import Settings
from tests.support.live.http_device import call_api, serving_http
from tests.support.live.own_models import node_config
from tests.support.live.triton import run_triton, skip_without_triton
from tests.support.models import onnx_files
from tests.support.models.tomato_images import LIMIT_S

triton = pytest.importorskip("tritonclient.http", reason="needs the extra `dev`")
pytestmark = pytest.mark.timed

CLASSES = ("red", "green", "blue")
TYPES = (
    "string",
    "bool",
    "int8",
    "int16",
    "int32",
    "int64",
    "uint8",
    "uint16",
    "uint32",
    "uint64",
    "float16",
    "float",
    "double",
)
DTYPES = {"string": "U1", "float": "float32"}
GRAPHS = {
    "batches": (
        "(float[n,3,1,1] x) => (float[n,3,1,1] logits, float[n,3,1,1] other) { logits = Neg(x)"
        "  other = Identity(x) }"
    ),
    "single": "(float[1,3,1,1] x) => (float[1,3] logits) { logits = Flatten(x) }",
    "types": "({}) => ({}) {{ {} }}".format(
        ", ".join(f"{name}[2,n_{name}] x_{name}" for name in TYPES),
        ", ".join(f"{name}[n_{name},2] y_{name}" for name in TYPES),
        " ".join(f"y_{name} = Transpose(x_{name})" for name in TYPES),
    ),
}
METADATA = {"task": "classify", "names": str(dict(enumerate(CLASSES))), "imgsz": "[1, 1]"}
COMPRESSIONS = st.sampled_from([None, "gzip", "deflate"])


@pytest.fixture(scope="module")
def places(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, str]]:
    """HOST:PORT of Triton and of drlctl."""
    skip_without_triton()
    folder = tmp_path_factory.mktemp("triton")
    files, built = {}, []
    example = onnx_files.arrays(
        folder, **{f"x_{name}": np.ones((2, 3), DTYPES.get(name, name)) for name in TYPES}
    )
    options = {
        "batches": ModelOptions(settings=Settings(classes=CLASSES, output="logits")),
        "types": ModelOptions(example=example),
    }
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DRLCTL_MODELS", str(folder))
        for name, text in GRAPHS.items():
            files[name] = onnx_files.write(
                folder, text, METADATA if name == "single" else None
            ).rename(folder / f"{name}.onnx")
            built.append(
                str(
                    build_spec(
                        add_spec(str(files[name]), options.get(name, ModelOptions())), folder
                    )
                )
            )

    port = find_free_port()
    with (
        run_triton(files, port, max_batch_size=MAX_BATCH_SIZE, classes=CLASSES),
        serving_http(replace(node_config("device", folder), model_dirs=tuple(built))) as (place, _),
    ):
        yield f"127.0.0.1:{port}", place


@st.composite
def inputs(draw: st.DrawFn, name: str, datatype: str, shape: list[int]) -> Any:
    shape = [
        draw(st.integers(0 if axis else 1, 3)) if extent < 0 else extent
        for axis, extent in enumerate(shape)
    ]
    if datatype == "BYTES":
        texts = st.text(st.characters(codec="utf-8", min_codepoint=1)) | st.sampled_from(
            ['"NaN', "[Infinity]\\"]
        )
        values = draw(arrays(object, tuple(shape), elements=texts))
    else:
        values = draw(arrays(DATATYPES[datatype], tuple(shape)))

    # In JSON, Triton refuses the first and misreads the second's last bit.
    is_binary = datatype in ("FP16", "FP64") or draw(st.booleans())
    return triton.InferInput(name, shape, datatype).set_data_from_numpy(values, is_binary)


def read_outputs(place: str, model: str, given: list[Any], **options: Any) -> dict[str, Any]:
    with triton.InferenceServerClient(place) as client:
        result = client.infer(model, given, timeout=int(1e6 * LIMIT_S), **options)
    response = result.get_response()
    found = {
        each["name"]: (
            each["datatype"],
            each["shape"],
            "data" in each,
            result.as_numpy(each["name"]),
        )
        for each in response["outputs"]
    }
    return found | {key: response.get(key) for key in ("id", "model_name")}


@pytest.mark.parametrize("model", GRAPHS)
def test_descriptions_are_equal(places: tuple[str, str], model: str) -> None:
    expected, ours = (call_api(place, f"/v2/models/{model}")[1] for place in places)
    assert (ours["inputs"], ours["outputs"]) == (expected["inputs"], expected["outputs"])
    expected, ours = (call_api(place, f"/v2/models/{model}/config")[1] for place in places)
    assert ours["max_batch_size"] == expected["max_batch_size"]
    for own, other in zip(
        ours["input"] + ours["output"], expected["input"] + expected["output"], strict=True
    ):
        assert own.items() <= other.items()


def test_the_client_of_ultralytics_finds_its_metadata(places: tuple[str, str]) -> None:
    _, config = call_api(places[1], "/v2/models/single/config")
    assert ast.literal_eval(config["parameters"]["metadata"]["string_value"]) == METADATA | {
        "args": {"dynamic": False}
    }


@pytest.mark.long
@pytest.mark.parametrize("model", GRAPHS)
@settings(deadline=None, max_examples=50, phases=[Phase.generate])
@given(data=st.data())
def test_tensors_are_equal(places: tuple[str, str], model: str, data: st.DataObject) -> None:
    described = call_api(places[0], f"/v2/models/{model}")[1]
    given = [data.draw(inputs(**each)) for each in data.draw(st.permutations(described["inputs"]))]
    wanted = data.draw(st.lists(st.sampled_from(described["outputs"]), unique_by=str))
    options = {
        "outputs": [
            triton.InferRequestedOutput(
                each["name"], each["datatype"] == "FP16" or data.draw(st.booleans())
            )
            for each in wanted
        ],
        "request_id": data.draw(st.sampled_from(["", "7", "NaN ü"])),
        "model_version": data.draw(st.sampled_from(["", "1"])),
        "priority": data.draw(st.integers(0, 2)),
        "parameters": data.draw(
            st.sampled_from([None, {"own": "value", "flag": True, "count": 3}])
        ),
        "request_compression_algorithm": data.draw(COMPRESSIONS),
        "response_compression_algorithm": data.draw(COMPRESSIONS),
    }
    expected, ours = (read_outputs(place, model, given, **options) for place in places)
    np.testing.assert_equal(ours, expected)


@pytest.mark.parametrize(
    ("model", "output"),
    [
        ("batches", "logits"),
        ("batches", "other"),
        ("single", "logits"),
        ("types", "y_int64"),
        ("types", "y_uint8"),
    ],
)
@settings(deadline=None, max_examples=20)
@given(
    extent=st.integers(1, 3),
    count=st.integers(1, 7),
    is_binary=st.booleans(),
    seed=st.integers(0, 1000),
)
def test_classes_are_equal(
    *,
    places: tuple[str, str],
    model: str,
    output: str,
    extent: int,
    count: int,
    is_binary: bool,
    seed: int,
) -> None:
    given = []
    for each in call_api(places[0], f"/v2/models/{model}")[1]["inputs"]:
        shape = [extent if fixed < 0 else fixed for fixed in each["shape"]]
        values = (
            np.random.default_rng(seed)
            .choice(100, shape, replace=False)
            .astype(DATATYPES[each["datatype"]].replace("text", "O"))
        )
        given.append(
            triton.InferInput(each["name"], shape, each["datatype"]).set_data_from_numpy(values)
        )

    expected, ours = (
        read_outputs(
            place, model, given, outputs=[triton.InferRequestedOutput(output, is_binary, count)]
        )
        for place in places
    )
    np.testing.assert_equal(ours, expected)


X = {"name": "x", "datatype": "FP32", "shape": [1, 3, 1, 1], "data": [1, 2, 3]}


@pytest.mark.parametrize(
    "body",
    [
        {"inputs": [X | {"data": [[[[1]], [[2]], [[3]]]]}], "outputs": []},
        {"inputs": [X], "outputs": [{"name": "other"}] * 2},
        {"inputs": [X], "outputs": [{"name": "other"}], "parameters": {"binary_data_output": True}},
        {"inputs": [X], "parameters": {"sequence_id": 3, "sequence_start": True}},
    ],
)
def test_requests_that_the_client_does_not_write(
    places: tuple[str, str], body: dict[str, Any]
) -> None:
    expected, ours = (
        call_api(place, "/v2/models/batches/infer", body)[1]["outputs"] for place in places
    )
    assert ours == expected


def test_the_lists_of_models_are_equal(places: tuple[str, str]) -> None:
    expected, ours = (call_api(place, "/v2/repository/index", {}) for place in places)
    assert ours == expected
