"""The job of fit_speakers.py in Flower and plain PyTorch. It imports nothing of drlctl.

    flower_job.py first SEED FILE
    flower_job.py server CLIENTS ROUNDS FIRST LAST
    flower_job.py client FOLDER SEED
    flower_job.py judge FILE FOLDER...

It uses `start_server` and `start_client`, whose processes stay and keep their data. The server
imports no torch. A client has one thread and takes its examples in the same order as in drlctl, so
that chance does not decide which system is more accurate.
"""

from __future__ import annotations

import importlib
import itertools
import sys
from pathlib import Path
from typing import Any

import numpy as np
from safetensors.numpy import load_file, save_file

ADDRESS = "127.0.0.1:7100"
NUM_SAMPLES = 8000
BATCH = 32


def make_network(seed: int = 0) -> Any:
    importlib.import_module("torch").manual_seed(seed)
    return importlib.import_module("speech_network").Listener()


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
    last: list[np.ndarray] = []

    def keep(_round: int, arrays: list[np.ndarray], _config: object) -> None:
        last[:] = arrays

    everybody = dict.fromkeys(
        ("min_fit_clients", "min_evaluate_clients", "min_available_clients"), int(num_clients)
    )
    strategy = flwr.server.strategy.FedAvg(
        initial_parameters=flwr.common.ndarrays_to_parameters(weights),
        evaluate_fn=keep,
        **everybody,
    )
    flwr.server.start_server(
        server_address=ADDRESS,
        config=flwr.server.ServerConfig(num_rounds=int(rounds)),
        strategy=strategy,
    )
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
        network.load_state_dict(dict(zip(names, map(torch.tensor, arrays), strict=True)))

    def fit(
        _self: object, arrays: list[np.ndarray], _config: object
    ) -> tuple[list[np.ndarray], int, dict[str, float]]:
        load(arrays)
        optimiser = torch.optim.AdamW(
            network.train().parameters(), lr=1e-3, weight_decay=0.0, fused=True
        )
        order = np.random.default_rng([int(seed), next(epochs)]).permutation(len(labels))
        for batch in torch.split(torch.from_numpy(order), BATCH)[: len(labels) // BATCH]:
            optimiser.zero_grad()
            torch.autograd.backward(cross_entropy(network(sounds[batch]), labels[batch]))
            optimiser.step()
        return [network.state_dict()[name].numpy() for name in names], len(labels), {}

    def evaluate(
        _self: object, arrays: list[np.ndarray], _config: object
    ) -> tuple[float, int, dict[str, float]]:
        load(arrays)
        with torch.no_grad():
            logits = network.eval()(held_back[0])
        return (
            cross_entropy(logits, held_back[1]).item(),
            len(logits),
            {"accuracy": (logits.argmax(1) == held_back[1]).float().mean().item()},
        )

    speaker = type("Speaker", (flwr.client.NumPyClient,), {"fit": fit, "evaluate": evaluate})
    flwr.client.start_client(server_address=ADDRESS, client=speaker().to_client(), insecure=True)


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
    commands: dict[str, Any] = {"first": first, "server": server, "client": client, "judge": judge}
    commands[sys.argv[1]](*sys.argv[2:])
