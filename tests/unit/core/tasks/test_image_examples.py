"""In-memory image datasets: normalization, subset sampling and augmentation."""

import numpy as np
import pytest
import torch

from mlscale.core.data.images import LabeledImages
from mlscale.core.tasks import image_examples
from mlscale.core.tasks.base import no_augmentation, sample_subset_indices
from mlscale.core.tasks.image_examples import (
    InMemoryImageDataset,
    RandomCropAndFlip,
    RandomResizedCrop,
    fit_standard_normalizer,
    make_unit_range_normalizer,
)


def test_standard_normalizer_gives_zero_mean_and_unit_std(monkeypatch) -> None:
    monkeypatch.setattr(image_examples, "HISTOGRAM_CHUNK_IMAGES", 7)
    pixels = np.random.default_rng(0).integers(0, 256, (20, 3, 5, 4)).astype(np.uint8)
    pixels[:, 1] //= 3
    scale = fit_standard_normalizer(pixels)
    assert scale.shift_C == pytest.approx(pixels.mean(axis=(0, 2, 3)))
    assert scale.scale_C == pytest.approx(pixels.std(axis=(0, 2, 3)))
    images = InMemoryImageDataset(LabeledImages(pixels, np.zeros(20, np.int64)), scale)
    x, _ = images.take(np.arange(20))
    assert x.mean(dim=(0, 2, 3)).numpy() == pytest.approx(0, abs=1e-5)
    assert x.std(dim=(0, 2, 3), correction=0).numpy() == pytest.approx(1, abs=1e-5)


def test_standard_normalizer_handles_constant_channel() -> None:
    pixels = np.full((3, 1, 2, 2), 8, np.uint8)
    x, _ = InMemoryImageDataset(
        LabeledImages(pixels, np.zeros(3, np.int64)), fit_standard_normalizer(pixels)
    ).take(np.arange(3))
    assert (x == 0).all()


def test_unit_range_normalizer_scales_pixels_to_unit_interval() -> None:
    pixels = np.array([0, 4, 16], np.uint8).reshape(3, 1, 1, 1)
    x, y = InMemoryImageDataset(
        LabeledImages(pixels, np.array([2, 1, 0])), make_unit_range_normalizer(16)
    ).take(np.array([2, 1]))
    assert x.flatten().tolist() == [1.0, 0.25]
    assert y.tolist() == [0, 1]


def test_sample_subset_indices_is_sorted_unique_and_seeded() -> None:
    assert (
        sample_subset_indices(5, None, 0).tolist()
        == sample_subset_indices(5, 9, 0).tolist()
        == [0, 1, 2, 3, 4]
    )
    indices = sample_subset_indices(100, 30, 0)
    assert len(set(indices.tolist())) == 30
    assert (np.diff(indices) > 0).all()
    assert (indices == sample_subset_indices(100, 30, 0)).all()
    assert (indices != sample_subset_indices(100, 30, 1)).any()


def make_generator(seed: int = 0) -> torch.Generator:
    return torch.Generator().manual_seed(seed)


def shift_image(image: torch.Tensor, down: int, right: int, *, mirrored: bool) -> torch.Tensor:
    _, height, width = image.shape
    out = torch.zeros_like(image)
    for row in range(height):
        for column in range(width):
            y, x = row + down, column + right
            if 0 <= y < height and 0 <= x < width:
                out[:, row, column] = image[:, y, x]
    return out.flip(2) if mirrored else out


def test_random_crop_and_flip_produces_exactly_the_possible_crops() -> None:
    image = torch.arange(1.0, 61.0).reshape(3, 4, 5)
    choices = [
        shift_image(image, down, right, mirrored=mirrored)
        for down in (-1, 0, 1)
        for right in (-1, 0, 1)
        for mirrored in (False, True)
    ]
    cropped = RandomCropAndFlip(1)(image.expand(300, 3, 4, 5), make_generator())
    seen = {
        next(i for i, choice in enumerate(choices) if torch.equal(choice, crop)) for crop in cropped
    }
    assert seen == set(range(18))


@pytest.mark.parametrize("augment", [RandomCropAndFlip(2), RandomResizedCrop(6)])
def test_augmentation_depends_only_on_generator_not_leading_axes(augment) -> None:
    x = torch.rand(2, 4, 3, 8, 8)
    first = augment(x, make_generator())
    assert torch.equal(augment(x, make_generator()), first)
    assert torch.equal(augment(x.flatten(0, 1), make_generator()), first.flatten(0, 1))
    assert not torch.equal(augment(x, make_generator(1)), first)
    assert first.shape[:3] == (2, 4, 3)


def test_random_resized_crop_stays_within_area_ratio_and_image_bounds() -> None:
    size = 32
    ramp = torch.arange(size).float()
    x = torch.stack([ramp.expand(size, size), ramp[:, None].expand(size, size)])  # column, row
    crops = RandomResizedCrop(16)(x.expand(200, 2, size, size), make_generator())
    assert crops.shape == (200, 2, 16, 16)
    assert crops.min() >= 0
    assert crops.max() <= size - 1
    steps_x, steps_y = crops[:, 0, 8].diff(dim=1)[:, 4:11], crops[:, 1, :, 8].diff(dim=1)[:, 4:11]
    # Both ramps stay linear within a crop. Columns may be flipped, but rows may not.
    for steps in (steps_x, steps_y):
        assert (steps - steps.mean(1, keepdim=True)).abs().max() < 1e-4
    assert (steps_y > 0).all()
    # The crop's edges, half a step beyond its first and last pixel, lie within the image.
    for middle, steps in ((crops[:, 0, 8, 7], steps_x), (crops[:, 1, 7, 8], steps_y)):
        step = steps.mean(1)
        for edge in (middle - 7.5 * step, middle + 8.5 * step):
            assert edge.min() > -0.501
            assert edge.max() < size - 0.499
    mirrored = (steps_x < 0).all(1)
    assert 60 < mirrored.sum() < 140
    area = (steps_x.abs().mean(1) * 16 / size) * (steps_y.mean(1) * 16 / size)
    assert 0.079 < area.min() < 0.13
    assert 0.8 < area.max() <= 1.0001
    ratio = steps_x.abs().mean(1) / steps_y.mean(1)
    assert 0.74 < ratio.min() < 0.8
    assert 1.25 < ratio.max() < 1.34


def test_random_resized_crop_does_not_darken_edges() -> None:
    ones = torch.ones(100, 1, 8, 8)
    torch.testing.assert_close(RandomResizedCrop(8)(ones, make_generator()), ones)


def test_random_resized_crop_of_full_area_is_identity_up_to_flip() -> None:
    x = torch.rand(5, 3, 8, 8)
    whole = RandomResizedCrop(8, min_area=1.0, max_ratio=1.0)(x, make_generator())
    for before, after in zip(x, whole, strict=True):
        assert min((after - before).abs().max(), (after - before.flip(2)).abs().max()) < 1e-5


def test_no_augmentation_consumes_no_random_numbers() -> None:
    generator, x = make_generator(), torch.rand(2, 3)
    before = generator.get_state()
    assert no_augmentation(x, generator) is x
    assert torch.equal(generator.get_state(), before)
