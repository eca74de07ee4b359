"""`drlctl fit --model` on nodes with keys that were started by hand."""

from __future__ import annotations

import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from msgspec.structs import replace
from safetensors.torch import load_file

from drlctl.commands.fit_options import load_own_data_scenario
from drlctl.experiments.results.runs import RunFolder
from drlctl.experiments.studies.fit.run import read_fit_run
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.files import read_json
from drlctl.runtime.keys.keyring import Keyring, allow, make_keys
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_own
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import Settings
from drlctl.runtime.node.launch import Process
from drlctl.workflows.jobs.fitting import fit_on_machines
from drlctl.workflows.jobs.machines import MACHINES_NAME, Machines
from tests.drlctl.conftest import RunHere
from tests.runtime.training.shops import COLOURS, FACTORY, MEAN, STD, paint_shops, plain_answers

SHOP = "device-0"


@pytest.mark.live
def test_a_device_trains_at_its_address_and_by_a_signed_invitation(
    run_here: RunHere, digits_model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A trainer whom only the edge knows gets nothing from the device."""
    monkeypatch.setenv("DRLCTL_MODELS", str(tmp_path / "models"))
    monkeypatch.setenv("DRLCTL_KEYS", str(tmp_path / "me"))
    settings = Settings(mean=MEAN, std=STD, classes=("a", "b", "c", "d", "e"))
    build_own(add_spec(FACTORY, ModelOptions(name="shades", shape=(1, 3, 8, 8), settings=settings)))
    data = paint_shops(tmp_path / "data")[SHOP]
    (data / "train/red/phone.heic").touch()
    (tmp_path / "classes.txt").write_text("\n".join(COLOURS))
    for name in ("me", "thief", "edge", SHOP):
        make_keys(tmp_path / name)
    for host, name, role in (("edge", "me", "trainer"), (SHOP, "me", "trainer"), ("edge", "thief", "trainer"), ("edge", SHOP, "peer")):
        allow(tmp_path / host, name, Keyring(tmp_path / name).own.public, (role,))

    with ExitStack() as stack:

        def start(name: str, *options: str) -> str:
            given = ("--name", name, "--keys", str(tmp_path / name), "--model-dir", str(digits_model), "--no-preload", *options)
            process = Process([sys.executable, "-m", "drlctl", "node", *given], name)
            stack.callback(process.stop, 0.0)
            return str(process.ready["address"])

        edge = start("edge", "--tier", "edge", "--state-dir", str(tmp_path / "state"))
        shop = start(SHOP, "--tier", "device", "--upstream", edge, "--data", f"shades={data}", "--allow-network", FACTORY)
        job = "fit --model shades --head --classes classes.txt --rounds 2 --no-build --name direct"
        ran = run_here(*job.split(), "--address", shop, "--address", edge, cwd=tmp_path)
        assert ran.returncode == 0, ran.stderr
        assert f"{SHOP} leaves out 1 file" in ran.stderr

        direct = RunFolder(tmp_path / "runs/direct")
        behind_nat = replace(read_json(direct.path / MACHINES_NAME, Machines, "machines"), devices={SHOP: ""})
        scenario = load_own_data_scenario("local", ["fit.model=shades", "fit.rounds=2", f"fit.data.classes={list(COLOURS)}"], "")

        def invite(user: str) -> None:
            machines = replace(behind_nat, keys=str(tmp_path / user))
            fit_on_machines(
                scenario, machines, root=tmp_path / "runs", run_name=user, progress=lambda *_: None, on_clients=print, on_unfinished=print
            )

        with pytest.raises(InvalidInput, match=f"{SHOP}: no key with the role trainer"):
            invite("thief")
        invite("me")

    for folder in (direct, RunFolder(tmp_path / "runs/me")):
        (records,) = read_fit_run(folder)[1].values()
        tally = records[-1].held_back[SHOP]
        assert (tally.num_right, tally.loss) == pytest.approx(plain_answers(load_file(folder.weights), data), abs=1e-4)
