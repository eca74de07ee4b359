"""Tests of the motion between frames, and of boxes that follow it."""

from __future__ import annotations

import numpy as np
import pytest
from PIL import Image

from drlctl.runtime.media.motion import MotionEstimator, move_boxes
from drlctl.runtime.media.video_image import VideoImage
from drlctl.runtime.messages.video import Display

av = pytest.importorskip("av", reason="needs the extra `video`")


def draw_texture(width: int, height: int, seed: int = 0) -> Image.Image:
    noise = np.random.default_rng(seed).integers(0, 256, (12, 12, 3), np.uint8)
    return Image.fromarray(noise).resize((width, height), Image.Resampling.BICUBIC)


def draw_scene(left: int, top: int, side: int = 96) -> Image.Image:
    scene = draw_texture(480, 320)
    scene.paste(draw_texture(side, side, seed=1), (left, top))
    return scene


def to_image(scene: Image.Image, pixel_format: str = "yuv420p", **display: object) -> VideoImage:
    return VideoImage(
        av.VideoFrame.from_image(scene).reformat(format=pixel_format), Display(**display)
    )


def follow_box(box: list[int], images: list[VideoImage]) -> np.ndarray:
    scale = np.tile(images[0].size, 2)
    boxes = np.array([box]) / scale
    estimator = MotionEstimator()
    assert estimator.follow(images[0]).field is None
    for image in images[1:]:
        boxes = move_boxes(boxes, estimator.follow(image).field)
    return boxes[0] * scale


@pytest.mark.parametrize("pixel_format", ["yuv420p", "yuvj422p", "yuv420p10le", "bgr0", "yuyv422"])
def test_a_box_follows_its_object_over_a_still_background(pixel_format: str) -> None:
    images = [
        to_image(draw_scene(100 + 6 * step, 100 - 3 * step), pixel_format) for step in range(6)
    ]
    assert follow_box([100, 100, 196, 196], images) == pytest.approx([130, 85, 226, 181], abs=3)


def test_motion_is_that_of_the_upright_and_stretched_frame() -> None:
    """The frames are stored with half their width, and shown turned to the right."""
    display = {"pixel_aspect": 2.0, "is_turned": True, "across": -1}
    scenes = [
        draw_scene(100 + 6 * step, 100).transpose(Image.Transpose.ROTATE_90) for step in range(4)
    ]
    images = [to_image(scene.resize((160, 480)), **display) for scene in scenes]
    assert follow_box([100, 100, 196, 196], images) == pytest.approx([118, 100, 214, 196], abs=3)


def test_a_box_grows_with_an_object_that_comes_closer() -> None:
    images = [to_image(draw_scene(160 - 4 * n, 80 - 4 * n, 128 + 8 * n)) for n in range(5)]
    assert follow_box([160, 80, 288, 208], images) == pytest.approx([144, 64, 304, 224], abs=6)


@pytest.mark.parametrize("size", [(1, 1), (17, 4000), (16000, 1), (33, 31)])
def test_frames_may_have_any_size(size: tuple[int, int]) -> None:
    image = to_image(draw_texture(*size), "rgb24")
    box = [0, 0, *size]
    assert follow_box(box, [image, image]) == pytest.approx(box, abs=max(size) / 100)


def test_a_cut_and_another_size_begin_a_scene_but_noise_on_a_blank_wall_does_not() -> None:
    noise = np.random.default_rng(0).integers(100, 140, (2, 320, 480, 3), np.uint8)
    scenes = [draw_scene(0, 0), *map(Image.fromarray, noise), draw_scene(0, 0).resize((3, 2))]
    estimator = MotionEstimator()
    motions = [estimator.follow(to_image(scene, "rgb24")) for scene in scenes]
    assert [motion.field is None for motion in motions] == [True, True, False, True]
