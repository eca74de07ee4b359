"""A person gets a key with a token, uses it, and loses it."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from drlctl import Client
from drlctl.operate.founding import prepare_site
from drlctl.operate.local_site import find_free_port
from drlctl.releases.publishing import publish
from drlctl.runtime.artifacts.examples import load_examples
from drlctl.runtime.errors import DrlctlError
from drlctl.runtime.transport.addresses import from_this_host
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from tests.support.live.cli import invoke_cli
from tests.support.live.processes import daemon, run_joined, until, use_home
from tests.support.live.sites import NO_IMAGE_CODECS


def is_answered(session: Session) -> bool:
    try:
        session.status(1.0)
    except DrlctlError:
        return False
    return True


@pytest.mark.long
@pytest.mark.live
def test_a_client_joins_asks_and_is_removed(
    digits_model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("DRLCTL_KEYS", raising=False)
    monkeypatch.setattr("drlctl.runtime.host.logs.configure", lambda: None)
    site = tmp_path / "site"
    prepare_site(site)
    publish(site, [digits_model], settings=[NO_IMAGE_CODECS])

    def make_token(kind: str) -> str:
        return str(
            json.loads(invoke_cli("token", "new", kind, "--site", site, "--json").stdout)["token"]
        )

    listen = f"tcp://0.0.0.0:{find_free_port()}"
    with (
        daemon(site) as controller,
        run_joined(controller, "device", "--listen", listen) as device,
        use_home(tmp_path / "laptop"),
    ):
        joined = invoke_cli("join", make_token("client"), "--name", "ada")
        assert (joined.exit_code, "joined as the client ada" in joined.stderr) == (0, True), (
            joined.output
        )
        assert "runs no node" in invoke_cli("join", "--http", "127.0.0.1:0").stderr
        assert "drlctl token revoke --member ada" in " ".join(
            invoke_cli("join", make_token("trainer")).stderr.split()
        )
        assert "ada" in [
            row["used_by"]
            for row in json.loads(invoke_cli("token", "list", "--site", site, "--json").stdout)
        ]
        assert (
            json.loads(invoke_cli("status", "--json").stdout)["processes"]["controller"]["pid"]
            == controller.process.pid
        )

        address = from_this_host(str(device.ready["address"]))
        with Context() as context, Session(context, address) as session:
            until(lambda: is_answered(session), 30.0)
            with Client(address) as client:
                assert (
                    client.infer(
                        load_examples(digits_model, "test").images[0], deadline_s=30.0
                    ).outcome.status
                    == "ok"
                )
            assert invoke_cli("token", "revoke", "--member", "ada", "--site", site).exit_code == 0
            until(lambda: not is_answered(session), 30.0)
        assert device.alive
