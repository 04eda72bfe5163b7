"""Video frame captions: layout, upscaling and truncation."""

import numpy as np
import pytest
from PIL import ImageFont

from mlscale.core.report.video import CAPTION_BACKGROUND, add_frame_caption, truncate_to_width


def make_frame(height: int, width: int) -> np.ndarray:
    return np.random.default_rng(0).integers(0, 256, (height, width, 3), dtype=np.uint8)


def get_caption_region(captioned: np.ndarray, height: int) -> np.ndarray:
    return captioned[: len(captioned) - height]


@pytest.mark.parametrize(
    ("width", "scale"), [(160, 3), (240, 2), (479, 2), (480, 1), (600, 1), (30, 16)]
)
def test_caption_upscales_small_frames_by_integer_factor(width: int, scale: int) -> None:
    small = make_frame(7, width)
    captioned = add_frame_caption(small, [("left", "right")])
    assert captioned.shape[1] == scale * width
    large = captioned[-7 * scale :]
    for row, column in ((0, 0), (3, width // 2), (6, width - 1)):
        square = large[row * scale : (row + 1) * scale, column * scale : (column + 1) * scale]
        assert (square == small[row, column]).all()


def test_caption_height_grows_with_number_of_lines() -> None:
    single_line = add_frame_caption(make_frame(10, 480), [("a", "b")])
    two_lines = add_frame_caption(make_frame(10, 480), [("a", "b"), ("c", "d")])
    assert len(two_lines) > len(single_line) > 10
    assert two_lines.shape == add_frame_caption(make_frame(10, 480), [("", ""), ("", "")]).shape


def test_caption_aligns_left_and_right_text() -> None:
    for row, half in ((("text", ""), slice(0, 240)), (("", "text"), slice(240, 480))):
        strip = get_caption_region(add_frame_caption(make_frame(10, 480), [row]), 10)
        written = (strip != CAPTION_BACKGROUND).any(axis=2)
        assert written[:, half].any()
        assert written.sum() == written[:, half].sum()


def test_caption_pixels_depend_on_text() -> None:
    minus, plus = (add_frame_caption(make_frame(4, 480), [("", f"score {n}")]) for n in (-21, 21))
    assert not (minus == plus).all()


def test_long_left_caption_does_not_overlap_right_caption() -> None:
    free = get_caption_region(add_frame_caption(make_frame(4, 480), [("", "score 1,234")]), 4)
    crowded = get_caption_region(
        add_frame_caption(make_frame(4, 480), [("W" * 200, "score 1,234")]), 4
    )
    right_side = np.flatnonzero((free != CAPTION_BACKGROUND).any(axis=(0, 2)))[0]
    assert (free[:, right_side:] == crowded[:, right_side:]).all()
    assert not (free == crowded).all()


def test_truncate_to_width_keeps_longest_fitting_prefix() -> None:
    font = ImageFont.load_default(18)
    text = "module_of_mine:make_the_agent"
    assert truncate_to_width(text, font.getlength(text), font) == text
    truncated = truncate_to_width(text, 100, font)
    assert truncated.endswith("...")
    assert text.startswith(truncated[:-3])
    assert font.getlength(truncated) <= 100 < font.getlength(text[: len(truncated) - 2] + "...")
