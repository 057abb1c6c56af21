"""Describe the public interface of the importable patchswarm as JSON.

`interfaces/` holds this program's output for each released commit. The files are frozen. To add a release, run:

    PYTHONPATH=CHECKOUT/.tooling python -P tests/compat/interface.py > tests/compat/interfaces/COMMIT.json
"""

import ast
import asyncio
import contextlib
import enum
import importlib
import inspect
import json
import re
import socket
import subprocess
import sys
import tempfile
import time
import tomllib
import typing
from pathlib import Path
from unittest import mock

import click
import msgspec
from aiohttp import web

NEED_AN_ENGINE = (".vllm_transfer", ".vllm_worker", ".sglang_worker")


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


def package_root():
    return Path(importlib.import_module("patchswarm.daemon").__file__).parents[1]


def sources():
    """Return the path of each module in the three layers, by module name."""
    root = package_root()
    paths = sorted(path for layer in ("daemon", "protocol", "storage") for path in (root / layer).rglob("*.py"))
    return {
        ".".join(("patchswarm", *path.relative_to(root).with_suffix("").parts)).removesuffix(".__init__"): path
        for path in paths
    }


def public_names(name, path):
    """Return the signature of each name that a module defines or lists in `__all__`, and of its classes' members."""
    module = importlib.import_module(name)
    names = {each: signature(getattr(module, each)) for each in vars(module).get("__all__", ())}
    for top, node in defined_names(ast.parse(path.read_text()).body):
        if top.startswith("_"):
            continue
        value = getattr(module, top)
        names[top] = signature(value)
        for member, _ in defined_names(node.body if isinstance(node, ast.ClassDef) else ()):
            if not member.startswith("_") and hasattr(value, member):
                names[f"{top}.{member}"] = signature(getattr(value, member))
    return names


def python_api():
    """Return the names of each importable path. Modules that import an engine are listed without names."""
    api = {"patchswarm": public_names("patchswarm", package_root() / "__init__.py")}
    for name, path in sources().items():
        if "._" not in name:
            api[name] = {} if name.endswith(NEED_AN_ENGINE) else public_names(name, path)
    for path, alias in importlib.import_module("patchswarm._aliases").ALIASES.items():
        name = f"patchswarm.{path}"
        names = api.setdefault(name, {})
        if path.startswith("integrations."):
            for target in alias.modules:
                names |= api[f"patchswarm.{target}"]
        names |= {old: signature(getattr(importlib.import_module(name), old)) for old in alias.renamed}
    return api


def entry_points():
    project = tomllib.loads((package_root() / "pyproject.toml").read_text())["project"]
    return {"console_scripts": project["scripts"], **project["entry-points"]}


def spelled_names():
    """Return the environment variables and HTTP headers that the source spells out, and the exit codes."""
    text = "".join(path.read_text() for path in sources().values())
    exits = importlib.import_module("patchswarm.daemon.errors").Exit
    return {
        "variables": sorted(set(re.findall(r'"(PATCHSWARM_[A-Z_]+)"', text))),
        "headers": sorted(set(re.findall(r'"((?:X-Weight|X-Patchswarm|Patchswarm)-[A-Za-z-]+)"', text))),
        "exit codes": [f"{each.name}={each.value}" for each in exits],
    }


def commands(command=None, name="patchswarm"):
    """Return every command's flags and arguments; required ones end in `!`."""
    command = command or importlib.import_module("patchswarm.daemon.cli").main
    found = {name: [flag + "!" * each.required for each in command.params for flag in each.opts + each.secondary_opts]}
    if isinstance(command, click.Group):
        context = click.Context(command)
        for sub in command.list_commands(context):
            found |= commands(command.get_command(context, sub), f"{name} {sub}")
    return found


def struct_fields(*types):
    """Return the encoded field names of these structs and of every struct inside them."""
    found = {}
    for kind in types:
        if inspect.isclass(kind) and issubclass(kind, msgspec.Struct):
            fields = msgspec.structs.fields(kind)
            found[kind.__name__] = [field.encode_name for field in fields]
            found |= struct_fields(*(field.type for field in fields))
        else:
            found |= struct_fields(*typing.get_args(kind))
    return found


def config_keys():
    return struct_fields(importlib.import_module("patchswarm.daemon.config").Config)


def gateway_api():
    """Start a gateway of each role and return their routes, their JSON fields and their error responses."""
    server, status, constraint, group, errors = (
        importlib.import_module(f"patchswarm.daemon.gateway.{name}")
        for name in ("server", "status", "constraint", "group_lease", "errors")
    )

    async def routes(**settings):
        with mock.patch.object(web, "AppRunner", wraps=web.AppRunner) as runner:
            async with server.serve_gateway(server.GatewayConfig(listen=("127.0.0.1", 0), **settings)):
                app = runner.call_args.args[0]
                return sorted(f"{each.method} {each.resource.canonical}" for each in app.router.routes())

    with tempfile.TemporaryDirectory(dir="/tmp") as folder, socket.socket() as no_engine:
        no_engine.bind(("127.0.0.1", 0))
        no_daemon, url = Path(folder) / "patchswarm.sock", f"http://127.0.0.1:{no_engine.getsockname()[1]}"
        leader = routes(engine="sglang", engine_url=url, socket=no_daemon, stream="a", wait_on_update_calls=True)
        found = {"leader": asyncio.run(leader)}
        found["member"] = asyncio.run(routes(engine="none", socket=no_daemon, token="t" * 16))
    return {
        "gateway routes": found,
        "gateway fields": struct_fields(status.Status, constraint.Constraint, group.Hold, group.Renewal, group.Held),
        "gateway errors": {
            name: [kind.status]
            for name, kind in vars(errors).items()
            if inspect.isclass(kind) and issubclass(kind, errors.GatewayError)
        },
    }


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
    with contextlib.redirect_stdout(sys.stderr):
        interface = {
            "commands": commands(),
            "config": config_keys(),
            "entry points": entry_points(),
            "names": spelled_names(),
            **http_api(),
            **gateway_api(),
            "python": python_api(),
        }
    sections = (
        f'"{section}": {{\n' + ",\n".join(f"{json.dumps(k)}: {json.dumps(v)}" for k, v in entries.items()) + "\n}"
        for section, entries in interface.items()
    )
    print("{\n" + ",\n".join(sections) + "\n}")
