"""The CPU time of 64 texts through each interface, beside ONNX Runtime in one process.

    python -m benchmarks.performance.text_batches MODEL.onnx

MODEL.onnx is an embedding model such as Xenova/all-MiniLM-L6-v2, with tokenizer.json and the files
of sentence-transformers beside it. The edge of `drlctl up` computes. The time is that of the client
and of all the site's processes. The plain way tokenizes, sorts the texts by length, and runs padded
batches of the size that is fastest for it. All ways take turns, and the median counts.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import numpy as np
import onnxruntime as ort
from tokenizers import Tokenizer

import drlctl
from benchmarks.performance.cpu_time import read_family_cpu_s
from benchmarks.tables import Recorder

NUM_TEXTS, REPEATS = 64, 9
PLAIN_SIZES = (8, 16, 64)
OUTPUT = "sentence_embedding"
_PASSAGE = (
    "the ferry leaves the harbour every morning and reaches the island about two hours later but"
    " children and bicycles travel for free when the weather is good"
)

Embed = Callable[[list[str]], np.ndarray]


def draw_texts(rng: np.random.Generator, num_words: range) -> list[str]:
    """New texts for each run, so that no cache helps."""
    lengths = rng.choice(num_words, NUM_TEXTS)
    return [" ".join(rng.choice(_PASSAGE.split(), length)) for length in lengths]


class PlainEmbedder:
    """The tokenizer and ONNX Runtime with one thread, and mean pooling in NumPy."""

    def __init__(self, model: Path) -> None:
        self._tokenizer = Tokenizer.from_file(str(model.with_name("tokenizer.json")))
        self._tokenizer.enable_padding()
        options = ort.SessionOptions()
        options.intra_op_num_threads = 1
        self._session = ort.InferenceSession(model, options)

    def embed(self, texts: list[str], batch_size: int) -> np.ndarray:
        order = np.argsort([len(text) for text in texts])
        sums = []
        for batch in order.reshape(-1, batch_size):
            encoded = self._tokenizer.encode_batch([texts[index] for index in batch])
            ids = np.array([each.ids for each in encoded])
            mask = np.array([each.attention_mask for each in encoded])
            feed = {"input_ids": ids, "attention_mask": mask, "token_type_ids": 0 * ids}
            tokens = self._session.run(None, feed)[0]
            sums.append(np.einsum("ntd,nt->nd", tokens, mask.astype(np.float32)))

        vectors = np.concatenate(sums)[np.argsort(order)]
        return np.asarray(vectors / np.linalg.norm(vectors, axis=1, keepdims=True))


@contextmanager
def start_site(model: Path) -> Iterator[str]:
    """The URL for inference of a site on this host."""
    with tempfile.TemporaryDirectory() as folder:
        os.environ["DRLCTL_CACHE"] = folder
        program = (sys.executable, "-m", "drlctl")
        subprocess.run([*program, "models", "add", model, "--name", "text"], check=True)
        options = ("--slo", "2s", "--policy", "edge-only", "--http", "127.0.0.1:0")
        with subprocess.Popen([*program, "up", "text", *options], stdout=subprocess.PIPE) as site:
            try:
                assert site.stdout is not None
                addresses = map(str, json.loads(site.stdout.readline()).values())
                url = next(each for each in addresses if each.startswith("http://"))
                yield f"{url.rstrip('/')}/v2/models/text/infer"
            finally:
                site.send_signal(signal.SIGINT)


def list_interfaces(client: drlctl.Client, url: str) -> dict[str, Embed]:
    def post(texts: list[str]) -> np.ndarray:
        with urllib.request.urlopen(url, json.dumps({"text": texts}).encode()) as response:
            return np.array([item["outputs"][0]["data"] for item in json.load(response)["items"]])

    def join(responses: list[drlctl.InferenceResponse]) -> np.ndarray:
        return np.concatenate([response.tensors[OUTPUT] for response in responses])

    return {
        "a request for each text": lambda texts: join(list(map(client.infer, texts))),
        "a list by HTTP": post,
        "a list by `Client`": lambda texts: client.infer(texts).tensors[OUTPUT],
        "`infer_batch`": lambda texts: join(client.infer_batch(texts)),
    }


def compare(ways: dict[str, Embed], num_words: range) -> dict[str, tuple[float, float]]:
    """Each way's CPU seconds, and the largest difference of its values from the first way's."""
    rng = np.random.default_rng(0)
    times_s: dict[str, list[float]] = {name: [] for name in ways}
    differences = dict.fromkeys(ways, 0.0)
    for _ in range(REPEATS):
        texts = draw_texts(rng, num_words)
        results = []
        for name, embed in ways.items():
            began_s = read_family_cpu_s()
            results.append(embed(texts))
            times_s[name].append(read_family_cpu_s() - began_s)
            differences[name] = max(differences[name], np.abs(results[-1] - results[0]).max())
    return {name: (statistics.median(times_s[name]), float(differences[name])) for name in ways}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("model", type=Path)
    model = parser.parse_args().model
    os.environ["TOKENIZERS_PARALLELISM"] = "false"
    embedder = PlainEmbedder(model)
    plain = {f"plain {size}": partial(embedder.embed, batch_size=size) for size in PLAIN_SIZES}

    with start_site(model) as url, drlctl.Client() as client:
        table = Recorder().start_table(
            "text-batches",
            f"CPU time of all processes for {NUM_TEXTS} texts with {model.stem}, on the edge",
            {"words in a text": "", "interface": "", "ms": ".0f", "times the plain way": ".2f"}
            | {"largest difference from a text alone": ".0e"},
        )
        interfaces = list_interfaces(client, url)
        for num_words in (range(2, 6), range(10, 11), range(3, 41)):
            results = compare(interfaces | plain, num_words)
            results["plain ONNX Runtime"] = least = min(map(results.pop, plain))
            words = " to ".join(map(str, sorted({num_words[0], num_words[-1]})))
            for name, (cpu_s, difference) in results.items():
                table.add(words, name, 1e3 * cpu_s, cpu_s / least[0], difference)


if __name__ == "__main__":
    main()
