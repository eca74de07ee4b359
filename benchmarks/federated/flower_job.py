"""The jobs of fit_speakers.py and round_overhead.py in Flower and plain PyTorch, without drlctl.

    flower_job.py first SEED FILE
    flower_job.py server CLIENTS ROUNDS FIRST LAST
    flower_job.py client FOLDER SEED
    flower_job.py judge FILE FOLDER...
    flower_job.py step FOLDER

With WIDE=1 in the environment, it is the job of round_overhead.py. Clients then score the weights
before they train, as drlctl's do, which spares Flower a second broadcast in each round. TLS names a
folder with server.crt and server.key; without it, nothing is encrypted.

It uses `start_server` and `start_client`, whose processes stay and keep their data. The server
imports no torch. A client has one thread and takes its examples in the same order as in drlctl, so
that chance does not decide which system is more accurate.
"""

from __future__ import annotations

import importlib
import itertools
import os
import statistics
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
from safetensors.numpy import load_file, save_file

ADDRESS = "127.0.0.1:7100"
NUM_SAMPLES = 8000
BATCH = 32
IS_WIDE = "WIDE" in os.environ
TLS = Path(os.environ["TLS"]) if "TLS" in os.environ else None


def make_network(seed: int = 0) -> Any:
    importlib.import_module("torch").manual_seed(seed)
    networks = importlib.import_module("speech_network")
    return networks.WideListener() if IS_WIDE else networks.Listener()


def train(network: Any, sounds: Any, labels: Any, order: np.ndarray) -> None:
    """One epoch."""
    import torch
    from torch.nn.functional import cross_entropy

    parameters = network.train().parameters()
    optimiser = (
        torch.optim.SGD(parameters, lr=0.01)
        if IS_WIDE
        else torch.optim.AdamW(parameters, lr=1e-3, weight_decay=0.0, fused=True)
    )
    for batch in torch.split(torch.from_numpy(order), BATCH)[: len(labels) // BATCH]:
        optimiser.zero_grad()
        torch.autograd.backward(cross_entropy(network(sounds[batch]), labels[batch]))
        optimiser.step()


def read(folder: Path) -> tuple[Any, Any]:
    import torch
    from scipy.io import wavfile

    files = sorted(folder.glob("*/*.wav"))
    sounds = np.zeros((len(files), NUM_SAMPLES), np.float32)
    for row, file in zip(sounds, files, strict=True):
        samples = wavfile.read(file)[1][:NUM_SAMPLES]
        row[: len(samples)] = samples / 32768
    return torch.from_numpy(sounds), torch.tensor([int(file.parent.name) for file in files])


def first(seed: str, file: str) -> None:
    save_file(
        {name: value.numpy() for name, value in make_network(int(seed)).state_dict().items()}, file
    )


def server(num_clients: str, rounds: str, first_file: str, last_file: str) -> None:
    flwr = importlib.import_module("flwr")
    names, weights = zip(*sorted(load_file(first_file).items()), strict=True)
    everybody = dict.fromkeys(
        ("min_fit_clients", "min_evaluate_clients", "min_available_clients"), int(num_clients)
    )
    strategy = flwr.server.strategy.FedAvg(
        initial_parameters=flwr.common.ndarrays_to_parameters(weights),
        fraction_evaluate=0.0 if IS_WIDE else 1.0,
        **everybody,
    )
    running = flwr.server.Server(
        client_manager=flwr.server.SimpleClientManager(), strategy=strategy
    )
    files = ("server.crt", "server.crt", "server.key")
    flwr.server.start_server(
        server_address=ADDRESS,
        config=flwr.server.ServerConfig(num_rounds=int(rounds)),
        server=running,
        certificates=TLS and tuple((TLS / name).read_bytes() for name in files),
    )
    last = flwr.common.parameters_to_ndarrays(running.parameters)
    save_file(dict(zip(names, last, strict=True)), last_file)


def client(folder: str, seed: str) -> None:
    import torch
    from torch.nn.functional import cross_entropy

    flwr = importlib.import_module("flwr")
    torch.set_num_threads(1)
    network = make_network()
    epochs = itertools.count()
    names = sorted(network.state_dict())
    (sounds, labels), held_back = (read(Path(folder) / part) for part in ("train", "test"))

    def load(arrays: list[np.ndarray]) -> None:
        network.load_state_dict(dict(zip(names, map(torch.from_numpy, arrays), strict=True)))

    def fit(
        _self: object, arrays: list[np.ndarray], _config: object
    ) -> tuple[list[np.ndarray], int, dict[str, float]]:
        load(arrays)
        scores = score()[2] if IS_WIDE else {}
        order = np.random.default_rng([int(seed), next(epochs)]).permutation(len(labels))
        train(network, sounds, labels, order)
        state = network.state_dict()
        return [state[name].numpy() for name in names], len(labels), scores

    def evaluate(
        _self: object, arrays: list[np.ndarray], _config: object
    ) -> tuple[float, int, dict[str, float]]:
        load(arrays)
        return score()

    def score() -> tuple[float, int, dict[str, float]]:
        with torch.no_grad():
            logits = network.eval()(held_back[0])
        return (
            cross_entropy(logits, held_back[1]).item(),
            len(logits),
            {"accuracy": (logits.argmax(1) == held_back[1]).float().mean().item()},
        )

    speaker = type("Speaker", (flwr.client.NumPyClient,), {"fit": fit, "evaluate": evaluate})
    flwr.client.start_client(
        server_address=ADDRESS,
        client=speaker().to_client(),
        insecure=TLS is None,
        root_certificates=TLS and (TLS / "server.crt").read_bytes(),
    )


def step(folder: str) -> None:
    """Print the CPU seconds of a client's local training in one round."""
    importlib.import_module("torch").set_num_threads(1)
    network = make_network()
    sounds, labels = read(Path(folder) / "train")
    epochs_s = []
    for _ in range(15):
        began_s = time.process_time()
        train(network, sounds, labels, np.arange(len(labels)))
        epochs_s.append(time.process_time() - began_s)
    print(statistics.median(epochs_s))


def judge(file: str, *folders: str) -> None:
    import torch

    network = make_network().eval()
    network.load_state_dict({name: torch.tensor(value) for name, value in load_file(file).items()})
    sounds, labels = map(
        torch.cat, zip(*(read(Path(folder) / "test") for folder in folders), strict=True)
    )
    with torch.no_grad():
        print((network(sounds).argmax(1) == labels).float().mean().item())


if __name__ == "__main__":
    commands: list[Any] = [first, server, client, judge, step]
    {command.__name__: command for command in commands}[sys.argv[1]](*sys.argv[2:])
