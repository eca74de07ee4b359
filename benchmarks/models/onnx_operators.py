"""ONNX's own operator tests through `models add` and the engine of the nodes.

A test counts if its tensors are numeric or boolean, and if ONNX Runtime passes it. It is served if
the model is added and answers. The prediction must pass the test too, without a cut and at each
one.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import warnings
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple

import numpy as np
import onnx
import onnxruntime as ort
from onnx.backend.test.case.node import collect_testcases

from drlctl.runtime.errors import DrlctlError
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.spec.options import ModelOptions


class Verdict(NamedTuple):
    result: Literal["not counted", "served", "refused", "differs"]
    detail: str = ""
    num_stages: int = 0


def operator_tests() -> list[Any]:
    with warnings.catch_warnings(action="ignore"):  # they divide by zero on purpose
        return sorted(collect_testcases(""), key=lambda test: test.name)


def judge(test: Any, folder: Path) -> Verdict:
    """Add the test's model, with its files in an empty folder, and compare its predictions."""
    inputs, expected = ([_array(value) for value in values] for values in test.data_sets[0])
    names = [value.name for value in test.model.graph.input]
    if not all(
        isinstance(each, np.ndarray) and each.dtype.kind in "biuf" for each in (*inputs, *expected)
    ):
        return Verdict("not counted")

    def fresh() -> list[np.ndarray]:
        return [tensor.copy() for tensor in inputs]  # some operators change their inputs

    if not _passes_in_onnx_runtime(test, dict(zip(names, fresh(), strict=True)), expected):
        return Verdict("not counted")
    onnx.save(test.model, folder / "test.onnx")
    np.savez(folder / "example.npz", allow_pickle=False, **dict(zip(names, inputs, strict=True)))
    try:
        engine = Engine(
            build_spec(
                add_spec(
                    str(folder / "test.onnx"), ModelOptions(example=str(folder / "example.npz"))
                ),
                folder,
            )
        )
        end = engine.manifest.num_stages
        predictions = [engine.run("fp32", 0, end, 0, fresh())]
        predictions += [
            engine.run("fp32", cut, end, 0, engine.run("fp32", 0, cut, None, fresh()))
            for cut in range(1, end)
        ]
    except DrlctlError as exc:
        return Verdict("refused", str(exc))
    has_names = engine.manifest.output_names == tuple(
        value.name for value in test.model.graph.output
    )
    return Verdict(
        "served"
        if has_names and all(_is_correct(test, prediction, expected) for prediction in predictions)
        else "differs",
        "",
        end,
    )


def _array(value: Any) -> Any:
    if isinstance(value, onnx.TensorProto):
        return onnx.numpy_helper.to_array(value)
    return np.asarray(value) if isinstance(value, np.generic) else value


def _passes_in_onnx_runtime(
    test: Any, feed: dict[str, np.ndarray], expected: Sequence[np.ndarray]
) -> bool:
    options = ort.SessionOptions()
    options.log_severity_level = 4
    options.intra_op_num_threads = 1
    try:
        session = ort.InferenceSession(
            test.model.SerializeToString(),
            options,
            providers=["CPUExecutionProvider"],
            enable_fallback=0,
        )
        return _is_correct(test, session.run(None, feed), expected)
    except Exception:  # noqa: BLE001  # ONNX Runtime's exceptions have no common base
        return False


def _is_correct(
    test: Any, prediction: Sequence[np.ndarray], expected: Sequence[np.ndarray]
) -> bool:
    """As ONNX's own test runner decides it."""
    return [(one.shape, one.dtype) for one in prediction] == [
        (one.shape, one.dtype) for one in expected
    ] and all(
        np.allclose(one, other, rtol=test.rtol, atol=test.atol, equal_nan=True)
        for one, other in zip(prediction, expected, strict=True)
    )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--only", default="", help="a part of the names of the tests")
    part, verdicts = parser.parse_args().only, []
    for test in (test for test in operator_tests() if part in test.name):
        with tempfile.TemporaryDirectory() as folder:
            os.environ["DRLCTL_MODELS"] = folder  # for the copies of the files
            verdicts.append(judge(test, Path(folder)))
        if verdicts[-1].result in ("refused", "differs"):
            print(f"{test.name}: {verdicts[-1].result} {verdicts[-1].detail}", flush=True)

    counts = Counter(verdict.result for verdict in verdicts)
    counted = len(verdicts) - counts["not counted"]
    print(
        f"onnx {onnx.__version__}, onnxruntime {ort.__version__}: {len(verdicts)} tests, of which"
        f" {counted} count"
    )
    print(
        f"{counts['served']} served ({counts['served'] / max(1, counted):.1%}), {counts['refused']}"
        f" refused, {counts['differs']} differ"
    )
    print(f"{sum(verdict.num_stages > 1 for verdict in verdicts)} of them are cut")


if __name__ == "__main__":
    main()
