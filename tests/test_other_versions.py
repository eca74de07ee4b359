"""Tests of messages, peers and files of other versions of drlctl: they work, or the error says
which side to upgrade.
"""

from __future__ import annotations

import contextlib
import hashlib
import io
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgspec
import pytest

from drlctl.agents.learned.bundle import (
    BUNDLE_SCHEMA,
    BundleFiles,
    open_bundle,
    pack_bundle,
    save_bundle,
)
from drlctl.operate.status import Questions, build_status
from drlctl.operate.status_screen import print_status
from drlctl.runtime.artifacts.examples import load_examples
from drlctl.runtime.artifacts.manifest import parse_manifest
from drlctl.runtime.core.reports.other_versions import KEEP_S, MAX_LISTED, OtherVersions
from drlctl.runtime.errors import (
    InvalidBundle,
    InvalidProfile,
    MalformedMessage,
    OtherVersion,
    UnknownModel,
)
from drlctl.runtime.host.software import SOFTWARE_VERSION
from drlctl.runtime.messages import WIRE_VERSION, Ping, StatusQuery, Submit
from drlctl.runtime.node.workers.release_loader import ReleaseLoader
from drlctl.runtime.profiling.profile import SCHEMA, load_profile
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD
from drlctl.runtime.transport.compatibility import MAGIC, NOTICE
from drlctl.runtime.transport.frames import from_frames, to_frames
from drlctl.runtime.transport.multiplexer import Multiplexer
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context, Poller
from tests.support.core.machines import tiny_manifest
from tests.support.live.node_thread import one_model_config, serving
from tests.support.live.processes import RESPONSE_LIMIT_S, asker, daemon, until
from tests.support.policies.bundles import make_bundle

OLDER = b"drl%d" % (WIRE_VERSION - 1)
NEWER = b"drl%d" % (WIRE_VERSION + 1)
PING = bytes(to_frames(Ping(sequence=1))[0]).removeprefix(MAGIC)


def header_of(*envelope: object) -> bytes:
    return MAGIC + msgspec.msgpack.encode(envelope)


# ---------------------------------------------------------------- messages


def test_an_unknown_field_of_a_message_is_skipped() -> None:
    assert from_frames([header_of({"type": "Ping", "sequence": 1, "new": [1]}, [])])[0] == Ping(
        sequence=1
    )


@pytest.mark.parametrize(
    ("header", "outdated", "detail"),
    [
        (OLDER + PING, "the peer", f"protocol {WIRE_VERSION - 1} against {WIRE_VERSION}"),
        (NEWER + b"anything", "this host", f"protocol {WIRE_VERSION + 1} against {WIRE_VERSION}"),
        (MAGIC + b"0" + PING, "this host", f"protocol {WIRE_VERSION}0 against"),
        (NEWER + b"!1.2.3\x1b[2J and more", "this host", "(version 1.2.3, protocol"),
        (OLDER + b"!0.1.0", "the peer", "version 0.1.0"),
        (NOTICE, "the peer", "a message to it was not understood"),
        (header_of({"type": "New"}, []), "this host", "'New'"),
        (
            header_of({"type": "Failure", "request_id": 1, "status": "new", "message": ""}, []),
            "this host",
            "'new'",
        ),
        (header_of({"type": "Ping", "sequence": 1}, [], "new-codec", []), "this host", "new-codec"),
    ],
)
def test_the_error_says_who_is_older(header: bytes, outdated: str, detail: str) -> None:
    with pytest.raises(OtherVersion, match=f"^upgrade drlctl on {outdated}:") as caught:
        from_frames([header])
    assert detail in str(caught.value)


@pytest.mark.parametrize(
    "header",
    [
        b"GET / HTTP/1.1",
        b"drl",
        MAGIC + PING[:-2],
        header_of({"type": "Ping", "sequence": "one"}, []),
    ],
)
def test_damage_is_no_other_version(header: bytes) -> None:
    with pytest.raises(MalformedMessage) as caught:
        from_frames([header])
    assert not isinstance(caught.value, OtherVersion)


def test_a_refusal_is_logged_once_and_listed_while_it_lasts() -> None:
    others = OtherVersions("edge")
    notes = [
        note
        for number in range(100)
        for note in others.add("key", "camera", OtherVersion(str(number), is_older=True), 0.0)
    ]
    assert len(notes) == 1
    assert others.list_sentences(KEEP_S) == (
        "upgrade drlctl on camera: it runs an older version than edge (99)",
    )
    assert not others.list_sentences(KEEP_S + 1)
    for number in range(100):
        others.add(str(number), str(number), OtherVersion("", is_older=True), 0.0)
    assert len(others.list_sentences(0.0)) == MAX_LISTED


# ---------------------------------------------------------------- peers


@contextlib.contextmanager
def newer_listener() -> Iterator[str]:
    """The address of a process that does all that this version may expect of later ones: it answers
    with its notice.
    """
    done = threading.Event()
    with Context() as context, contextlib.closing(context.open_router()) as router:

        def serve() -> None:
            poller = Poller([router])
            while not done.is_set():
                if poller.wait(0.02) and (received := router.recv()) is not None:
                    router.send(received[0], [NEWER + b"!9.0"])

        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield router.address
        finally:
            done.set()
            thread.join()


def test_clients_and_commands_are_told_to_upgrade() -> None:
    with newer_listener() as address, Context() as context:
        sentence = f"upgrade drlctl on this host: {address} runs a newer version"
        with Session(context, address) as session, pytest.raises(OtherVersion, match=sentence):
            session.status()

        with (
            contextlib.closing(Multiplexer(lambda: address)) as client,
            pytest.raises(OtherVersion, match=sentence),
        ):
            client.send(
                Submit(request_id=0, model="m", deadline_s=RESPONSE_LIMIT_S),
                NO_PAYLOAD,
                time.perf_counter(),
            ).result()

        with contextlib.closing(Questions(context, {"edge": address})) as questions:
            assert questions.ask(RESPONSE_LIMIT_S).problems[0].startswith(sentence)


@pytest.mark.timed
def test_a_device_with_a_refused_edge_and_controller_answers_alone(digits_model: Path) -> None:
    with contextlib.ExitStack() as newer:
        edge, controller = (newer.enter_context(newer_listener()) for _ in range(2))
        with (
            # Its folder stands for the release of its last start.
            patch.object(ReleaseLoader, "first", return_value=None),
            serving(one_model_config(digits_model, upstream=edge, controller=controller)) as node,
            Context() as context,
            Session(context, node.address) as session,
        ):
            until(lambda: len(session.status().upgrades) == 2)
            assert (
                session.infer(
                    "digits-cnn", load_examples(digits_model, "test").images[0], 5.0
                ).status
                == "ok"
            )
            problems = " ".join(build_status({"device": session.status()}).problems)
            assert f"the edge at {edge} runs a newer version" in problems
            assert f"the controller at {controller} runs a newer version" in problems
            newer.close()
            until(lambda: not session.status().upgrades)
            with asker(node.address) as old:
                old.send([OLDER + PING])
                until(lambda: old.dealer.recv() == [NOTICE])
            assert (
                "a client or a downstream node: it runs an older version"
                in session.status().upgrades[0]
            )


@pytest.mark.live
def test_a_controller_refuses_another_version_and_shows_its_own(tmp_path: Path) -> None:
    save_bundle(make_bundle(), tmp_path / "bundle")
    with (
        daemon(tmp_path / "site", tmp_path / "bundle") as process,
        asker(process.address, process.keys) as device,
    ):
        for _ in range(3):
            device.send([NEWER + PING])
            until(lambda: device.dealer.recv() == [NOTICE])

        for name, more in (("old", {}), ("new", {"software": "9.0"})):
            report = {
                "type": "DeviceReport",
                "name": name,
                "emulated": False,
                "nodes": [],
                "links": [],
                "ended": [],
            }
            device.send([header_of(report | more, [])])
            device.receive()
            screen = io.StringIO()
            print_status(
                build_status({"controller": device.ask(StatusQuery(request_id=1))}), screen
            )
            assert (
                f"drlctl on {name}: {more.get('software', 'unknown version')}" in screen.getvalue()
            )

        assert screen.getvalue().startswith("upgrade drlctl on the controller:")
        assert f"drlctl on controller: {SOFTWARE_VERSION}" in screen.getvalue()
        assert process.stderr().count("another version of drlctl is refused") == 1


# ---------------------------------------------------------------- files


def with_field(data: bytes, path: str, value: object) -> dict[str, Any]:
    written = part = msgspec.json.decode(data)
    *parents, name = path.split(".")
    for parent in parents:
        part = part[parent]
    part[name] = value
    return written


def newer_bundle(path: str, value: object) -> BundleFiles:
    """A bundle with a field as a later version writes it."""
    packed = pack_bundle(make_bundle())
    written = with_field(
        msgspec.json.encode(packed.manifest, order="deterministic"), path, value
    ) | {"digest": ""}
    written["digest"] = hashlib.sha256(msgspec.json.encode(written)).hexdigest()
    return packed.files._replace(manifest=msgspec.json.encode(written))


@pytest.mark.parametrize(
    ("path", "value"), [("cost_model.new", None), ("new", []), ("provenance.new", "anything")]
)
def test_a_newer_bundle_works_if_it_uses_nothing_new(path: str, value: object) -> None:
    files = newer_bundle(path, value)
    assert open_bundle(files, Path()).manifest.cost_model == make_bundle().manifest.cost_model
    with pytest.raises(InvalidBundle, match="was changed"):
        open_bundle(files._replace(manifest=files.manifest.replace(b'"new"', b'"newer"')), Path())


@pytest.mark.parametrize(
    ("path", "value"),
    [
        ("cost_model.new", 2),
        ("cost_model.objective.new", 2),
        ("algorithm", "new"),
        ("schema", BUNDLE_SCHEMA + 1),
        ("feature_schema", "99+job"),
    ],
)
def test_a_bundle_that_uses_something_new_asks_for_an_upgrade(path: str, value: object) -> None:
    with pytest.raises(InvalidBundle, match=r"^upgrade drlctl on this host"):
        open_bundle(newer_bundle(path, value), Path())


def test_a_newer_model_works_unless_the_new_field_may_change_its_responses() -> None:
    manifest = tiny_manifest()
    data = msgspec.json.encode(manifest)
    assert (
        parse_manifest(
            msgspec.json.encode(with_field(data, "reading.new", value=False)), "it"
        ).version
        == manifest.version
    )
    for path, value in (
        ("reading.new", True),
        ("variants.fp32.new", 2.0),
        ("reading.scores", "new"),
    ):
        with pytest.raises(UnknownModel, match=r"^upgrade drlctl on this host: it .*new"):
            parse_manifest(msgspec.json.encode(with_field(data, path, value)), "it")


@pytest.mark.parametrize(
    ("schema", "advice"),
    [(SCHEMA + 1, "upgrade drlctl on this host"), (SCHEMA - 1, "measure it again")],
)
def test_a_profile_of_another_schema_says_what_to_do(
    schema: int, advice: str, tmp_path: Path
) -> None:
    (tmp_path / "profile.json").write_bytes(msgspec.json.encode({"schema": schema}))
    with pytest.raises(InvalidProfile, match=advice):
        load_profile(tmp_path / "profile.json")
