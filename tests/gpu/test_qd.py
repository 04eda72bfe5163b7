"""GPU tests of quality-diversity search: CUDA results match the CPU."""

import pytest
import torch

from mlscale.rl.qd.archive import Archive
from mlscale.rl.qd.cells import make_cell_partition
from mlscale.rl.qd.driver import make_search_loop
from mlscale.rl.qd.run_config import RunConfig


@pytest.mark.parametrize("cells", ["16,16", "cvt:200"])
def test_cuda_archive_matches_cpu_archive(cells: str) -> None:
    archives = [
        Archive(
            make_cell_partition(
                cells, torch.zeros(2, device=device), torch.ones(2, device=device), seed=0
            ),
            3,
            2,
            device,
        )
        for device in ("cpu", "cuda")
    ]
    for _ in range(5):
        # Use few distinct fitness values, so that ties within a cell are common.
        batch = (torch.rand(20_000, 3), torch.randint(9, (20_000,)).float(), torch.rand(20_000, 2))
        for archive, device in zip(archives, ("cpu", "cuda"), strict=True):
            archive.add(*(tensor.to(device) for tensor in batch))
    for on_cpu, on_cuda in zip(*(archive.elites() for archive in archives), strict=True):
        assert torch.equal(on_cpu, on_cuda.cpu())


@pytest.mark.parametrize("search", ["map-elites", "cma-me", "random"])
def test_cuda_qd_score_matches_cpu(search: str) -> None:
    config = RunConfig(evaluations=200_000, search=search)
    scores = []
    for device in ("cpu", "cuda"):
        evolution = make_search_loop(config, device)
        while evolution.step < config.evaluations:
            evolution.advance()
        scores.append(evolution.archive.qd_score(-1.0))
    assert scores[1] == pytest.approx(scores[0], rel=0.02)
