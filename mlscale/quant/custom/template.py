"""The `--model-factory` file that a weights-only report offers to fill in."""

from __future__ import annotations

FACTORY_FILE = "factory.py"
TEMPLATE = """\
# {file}; pass it with --model-factory {file}:build
{imports}


def build():
    model = {constructor}  # {comment}
    batches = ...  # a DataLoader or a list of input tensors, as in validation
    return model, batches
"""


def format_factory_template(architecture: str) -> str:
    """Return the source of a factory, which builds "torchvision/NAME" or "timm/NAME" if given."""
    library, _, name = architecture.partition("/")
    imports = f"import {library}"
    comment = "then replace its head"
    if library == "timm":
        constructor = f'timm.create_model("{name}")'
    elif library == "torchvision":
        constructor = f"torchvision.models.{name}()"
    else:
        imports = "from my_model import MyModel"
        constructor = "MyModel()"
        comment = "mlscale loads the weights"
    return TEMPLATE.format(
        file=FACTORY_FILE, imports=imports, constructor=constructor, comment=comment
    )
