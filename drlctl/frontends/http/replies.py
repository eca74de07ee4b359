"""The HTTP response to an inference request, and the moment at which it is written."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from drlctl.client.responses import InferenceResponse, InputRefused
from drlctl.client.submitter import PreparedRequest
from drlctl.frontends.inference_protocol import InferenceRequest, encode_outputs
from drlctl.frontends.summary import report_computation, report_findings
from drlctl.http_server.connection import HttpRequest, HttpResponse
from drlctl.runtime.core.device.deliveries import SMALL_OUTPUT_BYTES
from drlctl.runtime.messages import ANSWERED, Confirmation, Outcome
from drlctl.runtime.transport.codecs.payload import Payload, unpack

JSON_LENGTH = "inference-header-content-length"
"""The header with the length of the JSON before binary tensors."""


@dataclass(slots=True)
class Replier:
    """Turns the device's reply into the response to one request."""

    request: HttpRequest
    prepared: PreparedRequest
    asked: InferenceRequest | None
    """The request's JSON; None if its body is a file."""
    confirm: Callable[[Confirmation], None]

    def begin(
        self, outcome: Outcome, outputs: Payload
    ) -> tuple[Outcome, Payload, HttpResponse | None]:
        """Write a small response at once, before newer requests take the event loop.

        A large one is confirmed to the device when the client has received it.

        Returns:
            The arguments, and the response if it has been written.
        """
        if outcome.awaits_confirmation:
            self.request.on_delivery = _make_confirmer(self.confirm, outcome, self.request)
        if outcome.status not in ANSWERED or not _is_small(outputs):
            return outcome, outputs, None

        response = self._build(outcome, outputs)
        self.request.connection.write_early(self.request, response)
        return outcome, outputs, response

    async def build(self, outcome: Outcome, outputs: Payload) -> HttpResponse:
        """The response that `begin` has not written. Raises RequestFailed."""
        if _is_small(outputs):
            return self._build(outcome, outputs)
        return await asyncio.to_thread(self._build, outcome, outputs)

    def _build(self, outcome: Outcome, outputs: Payload) -> HttpResponse:
        """The findings for a file, or the tensors that the JSON has asked for."""
        reply = outcome, unpack(outputs).tensors
        try:
            response = self.prepared.read(reply, with_findings=self.asked is None)
        # Tensors may be NaN, as from the untouched model; perf_analyzer's random inputs cause that.
        except InputRefused as exc:
            response = exc.response
            if self.asked is None or not response.tensors:
                raise

        named = {"model_name": response.model, "model_version": response.version}
        if self.asked is not None:
            return self._build_tensors(response, self.asked, named)

        findings = report_findings(
            response, self.prepared.model.manifest, with_outputs=self.prepared.wants_tensors
        )
        return respond_json({**named, **findings, "parameters": self._report_until_now(response)})

    def _build_tensors(
        self, response: InferenceResponse, asked: InferenceRequest, named: dict[str, str]
    ) -> HttpResponse:
        outputs = encode_outputs(response.tensors, asked, self.prepared.model.manifest)
        is_answered = response.outcome.status in ANSWERED
        warning = {} if is_answered else {"warning": response.outcome.message}
        # The protocol's parameters cannot be nested.
        placement = msgspec.structs.asdict(response.placement) if response.placement else {}
        same_id = {"id": asked.id} if asked.id is not None else {}
        described = {
            **named,
            **same_id,
            "outputs": outputs.described,
            "parameters": self._report_until_now(response) | placement | warning,
        }
        if not outputs.binary:
            return respond_json(described)

        text = msgspec.json.encode(described)
        return HttpResponse(
            b"".join([text, *outputs.binary]),
            headers={JSON_LENGTH: str(len(text))},
            media_type="application/octet-stream",
        )

    def _report_until_now(self, response: InferenceResponse) -> dict[str, str | float | bool]:
        """The response's parameters. A large one's latency includes its conversion so far."""
        if response.outcome.awaits_confirmation:
            latency_s = time.perf_counter() - self.request.began_at_s
            response = replace(response, outcome=response.outcome.extend_to(latency_s))
        return report_computation(response)


def _is_small(outputs: Payload) -> bool:
    return sum(map(len, outputs.frames)) <= SMALL_OUTPUT_BYTES


def _make_confirmer(
    confirm: Callable[[Confirmation], None], outcome: Outcome, request: HttpRequest
) -> Callable[[], None]:
    """A function that confirms the latency until its call.

    It refers to no tensors, because a slow client may keep it alive for long.
    """
    request_id = outcome.request_id
    began_at_s = request.began_at_s
    return lambda: confirm(
        Confirmation(request_id=request_id, latency_s=time.perf_counter() - began_at_s)
    )


def respond_json(value: object) -> HttpResponse:
    """A response with this value as JSON."""
    return HttpResponse(msgspec.json.encode(value) + b"\n", media_type="application/json")
