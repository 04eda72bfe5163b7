"""Commands restore the settings of torch and Transformers that they change."""

import pytest
import torch
from emulated_cases import write_inputs, write_language_model
from runner import run_python
from transformers import AttentionInterface

import mlscale
from mlscale.core.resources.devices import set_torch_threads
from mlscale.core.resources.library_settings import use_library_settings
from mlscale.supervised.training.attention import FusedAttention, enable_fused_attention


def read_settings():
    return (
        torch.get_num_threads(),
        torch.backends.cuda.cudnn_sdp_enabled(),
        AttentionInterface()["sdpa"],
    )


@pytest.fixture
def original_settings():
    """Return the settings of a process in which no test has loaded a model outside a command."""
    num_threads, _, attend = read_settings()
    AttentionInterface.register("sdpa", lambda *args, **kwargs: attend(*args, **kwargs))
    torch.set_num_threads(2)
    yield read_settings()
    AttentionInterface.register("sdpa", attend)
    torch.set_num_threads(num_threads)


def test_use_library_settings_restores_first_values_after_error(original_settings):
    def change_and_fail():
        set_torch_threads(3)
        enable_fused_attention()
        with use_library_settings():
            set_torch_threads(1)
        num_threads, uses_cudnn, attend = read_settings()
        assert (num_threads, uses_cudnn, type(attend)) == (3, False, FusedAttention)
        set_torch_threads(1)
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt), use_library_settings():
        change_and_fail()
    assert read_settings() == original_settings
    assert torch.backends.cuda.cudnn_sdp_enabled()


def test_run_and_load_model_leave_settings_unchanged(original_settings, tmp_path):
    write_inputs(tmp_path)
    write_language_model(tmp_path)
    options = {"seq_len": 8, "max_train_samples": 16, "batch_size": 16, "epochs": 1}
    model, data = (str(tmp_path / name) for name in ("gpt2", "text.txt"))
    mlscale.run("batch.train", model=model, data=data, out=tmp_path / "run", **options)
    assert read_settings() == original_settings
    mlscale.load_model(tmp_path / "run")
    assert read_settings() == original_settings


@pytest.mark.slow
def test_use_library_settings_covers_later_import_of_torch():
    code = """
from mlscale.core.resources.library_settings import use_library_settings
with use_library_settings():
    import torch
    print(torch.backends.cuda.cudnn_sdp_enabled())
print(torch.backends.cuda.cudnn_sdp_enabled())
"""
    assert run_python("-c", code, fresh=True).stdout.split() == ["False", "True"]
