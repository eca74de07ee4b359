"""A node with keys: clients can do what their roles allow, and strangers nothing."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from drlctl.runtime.errors import NotAllowed, PeerLost
from drlctl.runtime.keys.identity import split_address
from drlctl.runtime.keys.keyring import Keyring, make_keys
from drlctl.runtime.messages import FitJob, FitStart
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from tests.support.live.keys import allow, revoke
from tests.support.live.node_thread import one_model_config, serving
from tests.support.live.waiting import wait_until

pytestmark = pytest.mark.timed


def test_a_key_opens_what_its_role_needs(
    digits_model: Path, images: np.ndarray, tmp_path: Path
) -> None:
    """A client gets answers, but starts no training job. After its revocation it gets nothing."""
    for name in ("node", "client"):
        make_keys(tmp_path / name)
    allow(tmp_path / "node", "client", Keyring(tmp_path / "client").own.public, ("client",))
    with serving(one_model_config(digits_model, keys=str(tmp_path / "node"))) as node:
        with (
            Context(str(tmp_path / "client")) as context,
            Session(context, node.address) as session,
        ):
            assert session.infer("digits-cnn", images[0], 5.0).status == "ok"
            session.send(FitStart(request_id=7, job=FitJob(name="job"), role="client"))
            with pytest.raises(NotAllowed, match="needs the role trainer"):
                session.answer(7, 30.0)
            revoke(tmp_path / "node", "client")
            wait_until(lambda: not session.dealer.send([b""]), "the end of the connection")

        with (
            Context() as context,
            Session(context, split_address(node.address)[0]) as stranger,
            pytest.raises(PeerLost),
        ):
            stranger.status(timeout_s=0.5)
