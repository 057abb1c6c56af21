"""Describe the public interface of the importable patchswarm as JSON.

`interface.json` is this program's output for commit b788435:

    PYTHONPATH=CHECKOUT/.tooling python -P tests/compat/interface.py > tests/compat/interface.json
"""

import ast
import enum
import importlib
import inspect
import json
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import click
import msgspec

NEEDS_VLLM = ".vllm_transfer"


def parameters(function):
    """Return the parameters as text: `a`, `a=` (optional), `:a` (keyword only), `*` and `**`."""
    try:
        found = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):
        return "* **"
    words = []
    for each in found:
        if each.kind in (each.VAR_POSITIONAL, each.VAR_KEYWORD):
            words.append("*" if each.kind is each.VAR_POSITIONAL else "**")
        else:
            words.append(":" * (each.kind is each.KEYWORD_ONLY) + each.name + "=" * (each.default is not each.empty))
    return " ".join(words)


def signature(value):
    """Return the parameters of a function or class, or None for any other value."""
    value = getattr(value, "py_func", value)
    if inspect.isroutine(value) or (inspect.isclass(value) and not issubclass(value, enum.Enum)):
        return parameters(value)
    return None


def defined_names(body):
    for node in body:
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            yield node.name, node
        elif isinstance(node, ast.AnnAssign) and node.value:
            yield node.target.id, node
        elif isinstance(node, ast.Assign):
            yield from ((each.id, node) for each in node.targets if isinstance(each, ast.Name))


def python_api():
    root = Path(importlib.import_module("patchswarm.daemon").__file__).parents[1]
    api = {}
    for path in sorted(path for layer in ("daemon", "protocol", "storage") for path in (root / layer).rglob("*.py")):
        name = ".".join(("patchswarm", *path.relative_to(root).with_suffix("").parts)).removesuffix(".__init__")
        if name.endswith((NEEDS_VLLM, "__main__")):
            continue
        module, names = importlib.import_module(name), {}
        for top, node in defined_names(ast.parse(path.read_text()).body):
            if top.startswith("_"):
                continue
            value = getattr(module, top)
            names[top] = signature(value)
            for member, _ in defined_names(node.body if isinstance(node, ast.ClassDef) else ()):
                if not member.startswith("_") and hasattr(value, member):
                    names[f"{top}.{member}"] = signature(getattr(value, member))
        api[name] = names
    return api


def commands(command=None, name="patchswarm"):
    """Return every command's flags and arguments; required ones end in `!`."""
    command = command or importlib.import_module("patchswarm.daemon.cli").main
    found = {name: [flag + "!" * each.required for each in command.params for flag in each.opts + each.secondary_opts]}
    if isinstance(command, click.Group):
        context = click.Context(command)
        for sub in command.list_commands(context):
            found |= commands(command.get_command(context, sub), f"{name} {sub}")
    return found


def config_keys():
    config = importlib.import_module("patchswarm.daemon.config")
    sections = ("Config", "Node", "Storage", "Streams", "Stream", "Local", "Gateway", "Limits", "Mirror", "Log")
    return {name: [field.encode_name for field in msgspec.structs.fields(getattr(config, name))] for name in sections}


def http_api():
    """Start a head and return its routes with their parameters, its JSON fields and its metrics."""
    connection = importlib.import_module("patchswarm.daemon.local.probe")._Connection
    program = [sys.executable, "-P", "-m", "patchswarm.daemon"]
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        home = Path(folder) / "home"

        def get(path):
            client = connection(home / "patchswarm.sock")
            try:
                client.request("GET", path)
                return client.getresponse().read().decode()
            except OSError:
                return None
            finally:
                client.close()

        init = ["init", "--home", home, "--site", "a", "--listen", f"127.0.0.1:{free_port()}"]
        subprocess.run([*program, *init], check=True, capture_output=True)
        with subprocess.Popen([*program, "daemon", "--home", home], stdout=sys.__stderr__) as daemon:
            try:
                while not ((spec := get("/openapi.json")) and (metrics := get("/metrics"))):
                    assert daemon.poll() is None, "the daemon exited"
                    time.sleep(0.1)
            finally:
                daemon.terminate()
    spec = json.loads(spec)
    return {
        "routes": {
            f"{method.upper()} {path}": [each["name"] for each in operation.get("parameters", ())]
            for path, methods in spec["paths"].items()
            for method, operation in methods.items()
        },
        "fields": {
            name: list(schema.get("properties") or schema.get("enum", ()))
            for name, schema in spec["components"]["schemas"].items()
        },
        "metrics": {line.split()[2]: line.split()[3:] for line in metrics.splitlines() if line.startswith("# TYPE")},
    }


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


if __name__ == "__main__":
    interface = {"commands": commands(), "config": config_keys(), **http_api(), "python": python_api()}
    sections = (
        f'"{section}": {{\n' + ",\n".join(f"{json.dumps(k)}: {json.dumps(v)}" for k, v in entries.items()) + "\n}"
        for section, entries in interface.items()
    )
    print("{\n" + ",\n".join(sections) + "\n}")
