"""A repeated `drlctl init` undoes no release."""

from __future__ import annotations

from pathlib import Path

import pytest

from drlctl.commands import init
from drlctl.operate.founding import prepare_controller
from drlctl.releases.publishing import publish
from drlctl.site.releases import NUM_KEPT, ReleaseFolder
from drlctl.site.site_config import list_values, read_site_config
from tests.support.live.cli import invoke_cli
from tests.support.live.own_models import add_net
from tests.support.live.sites import NO_IMAGE_CODECS
from tests.support.site.orders import carry_out

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("empty_host")]

SITE = Path("site")
FIRST = ("net.onnx", "--slo", "500ms", "--set", "workload.max_similarity=1")
LATER = {"workload.deadline_s": "0.3", "workload.max_similarity": "0.0"}


@pytest.fixture(autouse=True)
def _no_processes(empty_host: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """`init` only writes the site's folder."""
    monkeypatch.setattr(init, "_start", lambda _, prepare, *__, **___: prepare())
    add_net()


def start(*arguments: str) -> str:
    done = invoke_cli("init", *arguments, "--set", NO_IMAGE_CODECS, "--site", SITE)
    assert done.exit_code == 0, done.output
    carry_out(SITE)
    return " ".join(done.output.split())


def release_limits() -> None:
    publish(SITE, settings=[f"{key}={value}" for key, value in LATER.items()])
    carry_out(SITE)


def read_limits() -> dict[str, str | None]:
    return {key: list_values(read_site_config(SITE)).get(key) for key in LATER}


def forget_commands() -> None:
    """Make it a site of version 0.4.0."""
    for path in SITE.glob("init.*"):
        path.unlink()


def test_only_the_changed_arguments_of_a_command_count() -> None:
    start(*FIRST)
    release_limits()
    assert "keeps its released settings in place of workload.max_similarity=1" in start(*FIRST)
    start()
    start(*FIRST)
    start(*FIRST, "--slo", "0.5s")  # the same value as at first
    assert (read_limits(), ReleaseFolder(SITE).numbers()) == (LATER, [1, 2])

    for slo, seconds in (("1s", "1.0"), ("500ms", "0.5")):
        start(*FIRST, "--slo", slo)
        assert read_limits() == LATER | {"workload.deadline_s": seconds}


@pytest.mark.parametrize("num_more_releases", [0, NUM_KEPT + 2])
def test_a_site_without_a_record_keeps_its_releases(num_more_releases: int) -> None:
    start(*FIRST)
    release_limits()
    for number in range(num_more_releases):
        publish(SITE, settings=[f"site.max_drift={3 + number}"])
        carry_out(SITE)
    forget_commands()

    start()
    start(*FIRST)
    assert read_limits() == LATER
    start(*FIRST, "--slo", "1s")
    assert read_limits() == LATER | {"workload.deadline_s": "1.0"}


def test_a_site_without_a_record_takes_a_setting_that_it_has_never_had() -> None:
    start(*FIRST)
    release_limits()
    forget_commands()
    start(*FIRST, "--slo", "1s")
    assert read_limits() == LATER | {"workload.deadline_s": "1.0"}


def test_the_first_command_starts_a_site_whose_scenario_and_model_have_changed() -> None:
    Path("site.toml").write_text('extends = "local"\n[workload]\ndeadline_s = 0.5\n')
    start("net.onnx", "site.toml")
    release_limits()
    newer = add_net((1, 0, 2))
    publish(SITE, [newer], mode="direct")
    Path("net.onnx").unlink()

    start("net.onnx", "site.toml")
    assert (read_limits(), ReleaseFolder(SITE).numbers()) == (LATER, [1, 2, 3])


def test_a_service_does_not_release_its_bundle_again() -> None:
    start("net.onnx")
    releases = ReleaseFolder(SITE)
    files = releases.policy(releases.read(1).release, "net").bundle.files
    Path("bundle").mkdir()
    for name, content in files.map_by_name().items():
        Path("bundle", name).write_bytes(content)
    prepare_controller(SITE, Path("bundle"), "", "", ())

    publish(SITE, policy_specs={"net": "device-only"}, mode="direct")
    prepare_controller(SITE, Path("bundle"), "", "", ())
    assert releases.numbers() == [1, 2]
