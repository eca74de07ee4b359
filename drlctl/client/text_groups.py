"""Joins the successive texts of `infer_batch` into lists, each of which is one request.

A list saves the cost of many requests, but takes longer than one text, and has the same deadline.
So the first texts go alone, and each response tells how much text the next requests may have.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice

from drlctl.client.request_inputs import Data
from drlctl.client.responses import InferenceResponse, RequestFailed
from drlctl.client.submitter import RequestOptions
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.artifacts.text_input import MAX_TEXT_CHARS, TEXT_FIELDS
from drlctl.runtime.artifacts.text_list import MAX_TEXTS
from drlctl.runtime.errors import InvalidInput

DEADLINE_SHARE = 0.5
"""Lists grow until a request takes this share of its deadline. The rest is for bad luck."""
MIN_BUSY_S = 1e-3
"""A cached response says nothing about the cost of a text."""
TEXT_OVERHEAD_BYTES = 8
"""A text's two special tokens cost about as much as this many bytes."""
OPTIONS_OF_ONE = ("label", "stream", "decision")
"""With one of these options, each text is a request of its own."""


class TextGrouper:
    """The items of one batch, in groups. Only texts, or only pairs of texts, share a group."""

    def __init__(self, items: Iterator[Data], options: RequestOptions, in_flight: int) -> None:
        self._items = items
        self._in_flight = in_flight
        self._ahead: deque[Data] = deque()
        self._max_bytes = 0.0
        self._is_on = not any(options.get(name) for name in OPTIONS_OF_ONE)

    def has_more(self) -> bool:
        """Whether an item is left. It reads at most one."""
        if not self._ahead:
            self._ahead.extend(islice(self._items, 1))
        return bool(self._ahead)

    def take(self, manifest: Manifest) -> list[Data]:
        """The items of the next request for this model. There must be one."""
        group = [self._ahead.popleft()]
        first = _read_texts(group[0])
        if not (first and self._is_on and manifest.text):
            return group

        num_bytes = _weigh(first)
        while num_bytes < self._max_bytes and len(group) < MAX_TEXTS and self.has_more():
            texts = _read_texts(self._ahead[0])
            num_bytes += _weigh(texts)
            if len(texts) != len(first) or num_bytes > self._max_bytes:
                break
            group.append(self._ahead.popleft())
        return group

    def tolerate_failure(self, group: Sequence[Data]) -> suppress:
        """Swallow the error of a list, because each of its texts may still succeed alone."""
        errors = (InvalidInput, RequestFailed) if len(group) > 1 else ()
        return suppress(*errors)

    def give_up(self) -> None:
        """Send all further texts alone. A list has failed, perhaps on a node that is too old."""
        self._is_on = False

    def split(self, group: Sequence[Data], response: InferenceResponse) -> list[InferenceResponse]:
        """The response of each item. The time that they took sets the size of the next groups."""
        outcome = response.outcome
        busy_s = sum(outcome.breakdown.compute_s) + sum(outcome.breakdown.transfer_s)
        spare_s = DEADLINE_SHARE * outcome.deadline_s - outcome.latency_s

        # A request may wait for all others in flight, which grow too.
        growth = 1 + spare_s / (self._in_flight * max(busy_s, MIN_BUSY_S))
        num_bytes = sum(_weigh(_read_texts(item)) for item in group)
        self._max_bytes = min(growth * num_bytes, MAX_TEXT_CHARS)
        return list(response.items) if len(group) > 1 else [response]


def join_group(group: Sequence[Data]) -> Data:
    """The input of a group's request."""
    if len(group) == 1:
        return group[0]
    columns = zip(*map(_read_texts, group), strict=True)
    return dict(zip(TEXT_FIELDS, map(list, columns), strict=False))


def _read_texts(item: Data) -> tuple[str, ...]:
    """An item's text or pair of texts; empty for any other input."""
    if isinstance(item, str):
        return (item,)
    if not isinstance(item, Mapping) or item.keys() != set(TEXT_FIELDS[: len(item)]):
        return ()
    texts = tuple(text for name in TEXT_FIELDS if isinstance(text := item.get(name), str))
    return texts if len(texts) == len(item) else ()


def _weigh(texts: Sequence[str]) -> int:
    """The size in UTF-8, which follows the number of tokens in most scripts."""
    return TEXT_OVERHEAD_BYTES + sum(len(text.encode(errors="replace")) for text in texts)
