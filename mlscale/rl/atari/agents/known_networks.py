"""Recognize networks whose `torch.fx` graph is certain to be their whole behavior.

Tracing records one execution of `forward`. It drops the branches that were not taken, such as a
random action or a periodic FIRE, and incremental inference reuses the outputs of unchanged frames.
Both are safe only for a fixed composition of deterministic, stateless layers.
"""

from __future__ import annotations

from torch import fx, nn

KNOWN_MODULES: set[type[nn.Module]] = {
    nn.Conv2d,
    nn.ELU,
    nn.Flatten,
    nn.GELU,
    nn.Identity,
    nn.LayerNorm,
    nn.LeakyReLU,
    nn.Linear,
    nn.ReLU,
    nn.Sequential,
    nn.SiLU,
    nn.Tanh,
}
"""Matched by exact type, because a subclass can override `forward`."""
KNOWN_OPERATORS = frozenset(
    {"to", "_to_copy", "float", "contiguous", "div", "truediv", "mul"}
    | {"flatten", "view", "reshape", "size", "sym_size", "_assert_tensor_metadata"}
    | {"conv2d", "linear", "layer_norm", "elu", "gelu", "leaky_relu", "relu", "silu", "tanh"}
)
EXPORT_GUARDS_MODULE = "_guards_fn"


def register_known_module[ModuleT: nn.Module](module_type: type[ModuleT]) -> type[ModuleT]:
    """Declare that a module's `forward` is deterministic, stateless and free of branches."""
    KNOWN_MODULES.add(module_type)
    return module_type


def get_operator_name(node: fx.Node) -> str:
    """Return the name of a node's function, method or ATen operator, without an in-place suffix."""
    name = str(getattr(node.target, "__name__", node.target))
    return name.partition(".")[0].removesuffix("_")


def is_known_network(network: nn.Module) -> bool:
    """Return whether a network consists only of known layers, without hooks or replaced methods."""
    if isinstance(network, fx.GraphModule):
        return not has_hooks(network) and _is_known_graph(network)
    return all(
        type(module) in KNOWN_MODULES and "forward" not in vars(module) and not has_hooks(module)
        for module in network.modules()
    )


def has_hooks(module: nn.Module) -> bool:
    """Return whether a module has forward hooks, other than the input checks of `torch.export`."""
    hooks = (*module._forward_hooks.values(), *module._forward_pre_hooks.values())
    return any(
        not str(getattr(hook, "__module__", "")).startswith("torch.export") for hook in hooks
    )


def _is_known_graph(module: fx.GraphModule) -> bool:
    """Check that every operation is known, and that none can modify a parameter or buffer."""
    for node in module.graph.nodes:
        if node.op in ("placeholder", "get_attr", "output") or node.target == EXPORT_GUARDS_MODULE:
            continue
        if node.op == "call_module":
            is_known = is_known_network(module.get_submodule(str(node.target)))
        else:
            is_known = get_operator_name(node) in KNOWN_OPERATORS
        if not is_known or not node.args or getattr(node.args[0], "op", "get_attr") == "get_attr":
            return False
    return True
