"""The responses to the images of a folder."""

from __future__ import annotations

from collections.abc import Generator
from pathlib import Path

from drlctl.client.client import Client
from drlctl.client.submitter import RequestOptions
from drlctl.frontends.video.results import FrameResult, request_result
from drlctl.runtime.media.images import find_all_images


def answer_images(
    client: Client, folder: Path, options: RequestOptions
) -> Generator[tuple[Path, FrameResult]]:
    """Each image in sorted order, with its result. Images bypass the frame filter.

    Raises PeerLost if the device is not reached at first.
    """
    client.describe(options.get("model", ""))
    for file in find_all_images(folder):
        yield file, request_result(client, file, options)
