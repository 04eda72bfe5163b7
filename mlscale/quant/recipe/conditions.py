"""What is varied: the recipes of a grid, one axis at a time or all together.

Standard library only: `--help` imports this.
"""

from __future__ import annotations

import itertools
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping

    from mlscale.quant.recipe.config import RecipeConfig

FACTORS = ("weight_decay", "clip", "dropout", "number_format")
"""The fields of a condition, in the order of tables."""
TITLES = {
    "weight_decay": "weight decay",
    "clip": "clipping",
    "dropout": "dropout",
    "number_format": "number format",
}


@dataclass(frozen=True, slots=True)
class Condition:
    """How a model is trained.

    Args:
        weight_decay: Decoupled, of matrices.
        clip: Largest norm of all gradients together; 0 for no clipping.
        dropout: Share of embeddings, attention weights and outputs of each half block set to zero.
        number_format: Of weights and activations: float32, bfloat16 or float16.
    """

    weight_decay: float
    clip: float
    dropout: float
    number_format: str

    @property
    def label(self) -> str:
        """Name of the condition, the same everywhere."""
        return ", ".join(_words(self).values())

    def to_dict(self) -> dict[str, Any]:
        """Return the fields."""
        return asdict(self)


def condition_of(values: Mapping[str, Any]) -> Condition:
    """Return the condition that a record or a payload names."""
    return Condition(**{name: values[name] for name in FACTORS})


def beside(condition: Condition, base: Condition) -> str:
    """Return a short name: in what a condition differs from the control, or "control"."""
    own = [
        word
        for name, word in _words(condition).items()
        if getattr(condition, name) != getattr(base, name)
    ]
    return ", ".join(own) or "control"


def _words(condition: Condition) -> dict[str, str]:
    """Return the value of each factor in words."""
    return {
        "weight_decay": f"decay {condition.weight_decay:g}",
        "clip": f"clip {condition.clip:g}" if condition.clip else "no clipping",
        "dropout": f"dropout {condition.dropout:g}",
        "number_format": condition.number_format,
    }


def level(factor: str, value: Any) -> str:
    """Return a value of a factor in words, as in "no clipping" or "weight decay 0.1"."""
    if factor == "clip" and not value:
        return "no clipping"
    name = {"clip": "clipping at ", "number_format": ""}.get(factor, f"{TITLES[factor]} ")
    return f"{name}{value:g}" if isinstance(value, int | float) else f"{name}{value}"


def control(config: RecipeConfig) -> Condition:
    """Return what all others are compared with: the first value of each factor."""
    return Condition(
        config.weight_decays[0], config.clips[0], config.dropouts[0], config.formats[0]
    )


def axes(config: RecipeConfig) -> dict[str, tuple[Condition, ...]]:
    """Return the conditions of each axis of the paper, by its name.

    Weight decay is varied with the last of the clippings (none by default), clipping at the last
    of the weight decays (the least by default), dropout from the control, and number formats at
    the first two weight decays.
    """
    decay, clip, dropout, number_format = (getattr(control(config), name) for name in FACTORS)
    return {
        "weight decay": tuple(
            Condition(one, config.clips[-1], dropout, number_format) for one in config.weight_decays
        ),
        "clipping": tuple(
            Condition(config.weight_decays[-1], one, dropout, number_format) for one in config.clips
        ),
        "dropout": tuple(Condition(decay, clip, one, number_format) for one in config.dropouts),
        "number format": tuple(
            Condition(one, clip, dropout, other)
            for one in config.weight_decays[:2]
            for other in config.formats
        ),
    }


def make_conditions(config: RecipeConfig) -> tuple[Condition, ...]:
    """Return what is trained, each once, the control first."""
    found = [control(config)]
    for own in axes(config).values():
        found.extend(own)
    if config.grid == "full":
        found.extend(
            itertools.starmap(
                Condition,
                itertools.product(
                    config.weight_decays, config.clips, config.dropouts, config.formats
                ),
            )
        )
    return tuple(dict.fromkeys(found))
