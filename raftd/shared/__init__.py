"""Code shared by all programs of this project.

The generated modules in `pb` are also importable as `proto.rpc_pb2`, through the aliases in the top-level
folder `proto`. Another package may own the name `proto`, as proto-plus does, so an import hook searches that
folder after all other finders have failed.
"""

import sys
lazy from importlib.machinery import ModuleSpec, PathFinder

_FOLDER = f"{__path__[0]}/../../proto"


class _AliasFinder:
    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name.rpartition(".")[0] != "proto":
            return None

        return PathFinder.find_spec(name, [_FOLDER])


sys.meta_path.append(_AliasFinder)
