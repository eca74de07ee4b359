"""The password in a URL is neither printed nor saved, and no release takes it to all machines."""

from __future__ import annotations

import logging
import socket
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from drlctl.envs.scenario import load_scenario
from drlctl.experiments.results.runs import create_run
from drlctl.operate.founding import prepare_site
from drlctl.releases.publishing import publish
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.host.logs import JsonLines, TextLines
from drlctl.runtime.host.passwords import hide_passwords
from drlctl.site.site_config import (
    apply_settings,
    check_change,
    list_changes,
    parse_site_config,
    rename_old_keys,
)
from tests.support.live.cli import RunHere
from tests.support.live.processes import run_cli

URLS = (
    "https://me:s3cret@host:8/path",
    "http://s3cret@host",
    "https://host/path?token=s3cret",
    "https://me:s3c/r#et@host/path",
    "https://me:my s3cret's@host",
)


@pytest.fixture
def closed_port() -> Iterator[int]:
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]


@pytest.mark.parametrize(
    "url", [*URLS, "rtmp://host/live/s3cret", "hf://me:s3cret@owner/net", str(Path(URLS[0]))]
)
@pytest.mark.parametrize("formatter", [TextLines(), JsonLines()], ids=["text", "json"])
def test_logs_have_no_password(url: str, formatter: logging.Formatter) -> None:
    error = OSError(f"no answer from {url!r}")
    record = logging.makeLogRecord(
        {"msg": f"lost {url}.", "details": {"url": url}, "exc_info": (OSError, error, None)}
    )
    line = formatter.format(record)
    assert "s3c" not in line
    assert line.count("://") == 3


def test_other_addresses_stay_whole() -> None:
    text = (
        f"tcp://{'a' * 64}@10.0.0.1:7001, hf://owner/net@v2/model.onnx, https://HOST:PORT,"
        " http://127.0.0.1:8000/v2/models/net and C:/Users/me@work; rtsp://...: refused"
    )
    assert hide_passwords(text) == text


@pytest.mark.parametrize(
    "line",
    [
        "{}",
        "status {}",
        "join --backend {}",
        "join --backend net={}",
        "models add {}",
        "evaluate {}",
        "evaluate calm --episodes {}",
        "evaluate calm --set workload.deadline_s={}",
    ],
)
@pytest.mark.slow
def test_an_error_does_not_repeat_a_password(line: str, tmp_path: Path, run_here: RunHere) -> None:
    for url in URLS:
        done = run_here(
            *(word.format(url) for word in line.split()), cwd=tmp_path, env={"DRLCTL_DEBUG": "1"}
        )
        assert done.returncode != 0
        assert "s3c" not in done.stdout + done.stderr


@pytest.mark.slow
def test_the_password_of_a_mirror_of_the_hub_is_not_printed(
    closed_port: int, tmp_path: Path
) -> None:
    env = {"HF_ENDPOINT": f"http://me:s3cret@127.0.0.1:{closed_port}", "HF_HOME": str(tmp_path)}
    done = run_cli("models", "add", "hf://owner/net", env=env | {"DRLCTL_DEBUG": "1"})
    assert f"http://127.0.0.1:{closed_port}" in done.stderr
    assert "s3c" not in done.stdout + done.stderr


@pytest.mark.parametrize("url", [*URLS, "http://me:12 s3cret@host"])
def test_a_release_takes_no_password(url: str) -> None:
    with pytest.raises(InvalidConfig, match="OTEL_EXPORTER_OTLP_TRACES_ENDPOINT") as refused:
        check_change("", apply_settings("", [f"site.traces_url={url}"]))
    assert "s3c" not in str(refused.value)


@pytest.mark.parametrize("url", URLS)
def test_the_password_of_an_older_release_works_but_is_not_shown(url: str) -> None:
    stored = apply_settings("", [f"site.traces_url={url}"])
    changed = apply_settings(stored, ["workload.deadline_s=2"])
    check_change(stored, changed)
    assert parse_site_config(changed).site.traces_url == url
    assert "s3c" not in rename_old_keys(stored) + str(list_changes(stored, ""))


@pytest.mark.slow
def test_the_next_release_drops_the_password_of_an_older_one(
    digits_model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepare_site(tmp_path)
    with monkeypatch.context() as older_version:
        older_version.setattr("drlctl.site.site_config.redact_url", str)
        older, _ = publish(tmp_path, [digits_model], settings=[f"site.traces_url={URLS[0]}"])
    assert "s3cret" in older.site_config

    lines: list[str] = []
    release, _ = publish(tmp_path, [digits_model], tell=lines.append)
    assert parse_site_config(release.site_config).site.traces_url == "https://host:8"
    assert "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT" in str(lines)
    assert "s3c" not in release.site_config + str(lines)


def test_a_run_folder_has_no_password(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    setting = f"site.traces_url={URLS[0]}"
    words = ["drlctl", "https://host/s3cret/a.m3u8", "hf://owner/net@v2", "--set", setting]
    monkeypatch.setattr(sys, "argv", words)
    run = create_run(tmp_path, load_scenario("calm", settings=[setting]), seeds=[1])
    assert "s3c" not in run.info.read_text() + run.scenario.read_text()
    assert "hf://owner/net@v2" in run.load_info().command
