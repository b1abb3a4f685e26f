"""Python imports this at its start on the mock, so that a script needs no line for the mock."""

import sys
from importlib import import_module
from importlib.machinery import PathFinder

AFTER = {
    "torch": "tests.integration.cuda.mock.operations",
    "thinwire.kernels.gpu": "tests.integration.cuda.mock.kernels",
    "thinwire.script.join_mode.watch.roles": "tests.integration.cuda.mock.frames",
    "trl.kernels.chunked_logprob": "tests.integration.cuda.mock.trl_loss",
}
"""Modules, and the part of the mock that is installed once each is imported."""


class AfterImport:
    @staticmethod
    def find_spec(name, path=None, target=None):
        if name not in AFTER or (spec := PathFinder.find_spec(name, path, target)) is None:
            return None
        run = spec.loader.exec_module

        def exec_module(module):
            run(module)
            import_module(AFTER[name]).install(module)

        spec.loader.exec_module = exec_module
        return spec


# Not at the front: the finder of `thinwire run` must see torch's import, too.
sys.meta_path.insert(sys.meta_path.index(PathFinder), AfterImport)
