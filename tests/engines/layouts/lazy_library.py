"""Import a library that needs a GPU from its own source, one definition at a time.

A name exists if the library defines it, so an engine's feature tests get the real answers. Functions in plain torch
work, and any other fails when it is called.
"""

import __future__

import ast
import builtins
import functools
import importlib.machinery
import importlib.util
import sys
from unittest import mock


class LazyLibrary:
    """The finder and loader of the package in `folder`. `stand_ins` replace its functions of the same names."""

    def __init__(self, folder, stand_ins):
        self._folder, self._stand_ins = folder, stand_ins

    def find_spec(self, name, *_):
        top, *rest = name.split(".")
        path = self._folder.joinpath(*rest)
        for file in (path / "__init__.py", path.with_suffix(".py")) if top == self._folder.name else ():
            if file.exists():
                return importlib.machinery.ModuleSpec(name, self, loader_state=file, is_package=file.parent == path)
        return None

    def create_module(self, _):
        return None

    def exec_module(self, module):
        vars(module).update(__builtins__=_Missing(module), __getattr__=functools.partial(self._define, module))

    def _define(self, module, name):
        found = definitions(module.__spec__.loader_state)
        if name not in found:
            for node in () if name.startswith("_") else found["*"]:
                if hasattr(source := _imported(node, module), name):
                    return getattr(source, name)
            raise AttributeError(f"{module.__name__} has no {name}")
        if name in self._stand_ins:
            return self._stand_ins[name]
        node = found[name]
        if isinstance(node, ast.ImportFrom) and _imported(node, module) is module:
            return importlib.import_module(f"{module.__name__}.{node.names[0].name}")
        flags = __future__.annotations.compiler_flag
        try:
            exec(compile(ast.Module([node], []), module.__spec__.loader_state, "exec", flags), vars(module))
        except ImportError as error:  # it needs one of NVIDIA's compilers
            return mock.MagicMock(side_effect=error)
        return vars(module)[name]


class _Missing(dict):
    """A module's builtins, where Python looks for the globals that are not defined yet."""

    def __init__(self, module):
        super().__init__(vars(builtins))
        self._module = module

    def __missing__(self, name):
        return getattr(self._module, name)


def _imported(node, module):
    name = importlib.util.resolve_name("." * node.level + (node.module or ""), module.__package__)
    return importlib.import_module(name) if node.names[0].name == "*" else sys.modules.get(name)


@functools.cache
def definitions(file):
    """Return the statement that defines each name of a module, as if all its optional imports worked."""
    found, nodes = {"*": []}, ast.parse(file.read_text()).body
    for node in nodes:
        if isinstance(node, ast.If | ast.Try | ast.With):
            nodes += node.body
        elif isinstance(node, ast.FunctionDef):
            node.decorator_list = []  # they log calls, or register operators
            found[node.name] = node
        elif isinstance(node, ast.ClassDef):
            found[node.name] = node
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            found[ast.unparse(node.targets[0] if isinstance(node, ast.Assign) else node.target)] = node
        elif isinstance(node, ast.ImportFrom) and node.names[0].name == "*":
            found["*"].append(node)
        elif isinstance(node, ast.Import | ast.ImportFrom):
            for alias in node.names:
                found[alias.asname or alias.name.split(".")[0]] = type(node)(**vars(node) | {"names": [alias]})
    return found
