"""Run the docstring example of a public name. Usage: api_examples.py MODULE.NAME."""

import doctest
import pkgutil
import sys

import torch
import torch.distributed as dist

import mlscale


def run_example(name):
    """Run an example with only the imports that the manual promises, and fail if there is none."""
    namespace = {"__name__": "__main__", "mlscale": mlscale}
    namespace |= {"torch": torch, "nn": torch.nn, "dist": dist}
    docstring = pkgutil.resolve_name(name).__doc__
    example = doctest.DocTestParser().get_doctest(docstring, namespace, name, None, 0)
    assert any(statement.want for statement in example.examples), "no example with an output"
    torch.manual_seed(0)
    failures = []
    runner = doctest.DocTestRunner(verbose=False, optionflags=doctest.ELLIPSIS)
    runner.run(example, out=failures.append)
    assert not failures, "".join(failures)


if __name__ == "__main__":
    run_example(sys.argv[1])
    if dist.is_initialized():
        dist.barrier()
        dist.destroy_process_group()
