"""Describe the public interface of the importable patchswarm as JSON.

`interfaces/` holds this program's output for each released commit. The files are frozen. b788435 and 907d539 offered
every importable name. Later releases offer only the names in their docs, so their internal modules can move.
To add a release, run:

    git archive --prefix patchswarm/ COMMIT | tar -xC FOLDER
    ln -s daemon/integrations/public FOLDER/patchswarm/integrations
    PYTHONPATH=FOLDER python -P tests/compat/interface.py > tests/compat/interfaces/COMMIT.json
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
from aiohttp import ClientSession, web
from aiohttp.test_utils import TestClient, TestServer

NEED_AN_ENGINE = (".vllm_transfer", ".vllm_worker", ".sglang_worker")
PROGRAM = (sys.executable, "-P", "-m", "patchswarm.daemon")
PROTOCOLS = re.compile(r"__(a?enter|a?exit|a?iter|call|contains|getitem|len)__")
BY_CLASS_NAME = ("config", "gateway fields")
"""Sections that name internal classes. Only the first two releases have them."""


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


def is_ours(kind):
    return kind.__module__.startswith("patchswarm")


def source_of(kind):
    """Return a class's source. `inspect` cannot find that of a class which names the package as its module."""
    if kind.__module__ != "patchswarm":
        return inspect.getsource(kind)
    modules = (each for name, each in sys.modules.items() if name.startswith("patchswarm.daemon.ipc."))
    files = [Path(each.__file__) for each in modules if vars(each).get(kind.__name__) is kind]
    nodes = (node for file in files for node in ast.parse(file.read_text()).body if isinstance(node, ast.ClassDef))
    return "\n".join(ast.unparse(node) for node in nodes if node.name == kind.__name__)


def annotated(kind):
    """Return the names that a class's own body annotates."""
    try:
        from annotationlib import Format, get_annotations
    except ImportError:  # before Python 3.14
        return vars(kind).get("__annotations__", ())
    return get_annotations(kind, format=Format.FORWARDREF)


def members(kind):
    """Return the public members that our code gives a class, including the attributes that only instances have."""
    names = set()
    for base in filter(is_ours, kind.__mro__):
        names |= {*vars(base), *annotated(base)}
        for node in ast.walk(ast.parse(source_of(base))):
            match node:
                case ast.Attribute(value=ast.Name(id="self"), ctx=ast.Store()):
                    names.add(node.attr)
    return sorted(name for name in names if not name.startswith("_") or PROTOCOLS.fullmatch(name))


def package_root():
    return Path(importlib.import_module("patchswarm.daemon").__file__).parents[1]


def sources():
    """Return the path of each module in the three layers."""
    return sorted(
        path for layer in ("daemon", "protocol", "storage") for path in (package_root() / layer).rglob("*.py")
    )


def manual():
    """Return the text of the docs and the deployment files."""
    root = package_root()
    paths = [root / "README.md", *root.glob("docs/**/*.md"), *root.glob("scripts/deploy/**/*")]
    return "\n".join(path.read_text() for path in sorted(paths) if path.is_file())


def offered_names():
    """Return the names that the manual and the entry points offer, by module."""
    text, page = manual(), (package_root() / "docs/reference/python-api.md").read_text()
    names, hooks = page.partition("## Public names")[2].split("### Framework hooks")
    offered = {"patchswarm": {"__version__"}}
    for cell in re.findall(r"^\| (`.*?) \|", names, re.MULTILINE):
        offered["patchswarm"] |= set(re.findall(r"`(\w+)`", cell))
    for module, cell in re.findall(r"^\| `(\S+)` \| (.*)", hooks, re.MULTILINE):
        offered[module] = set(re.findall(r"`(\w+)`", cell))
    targets = [target for group in entry_points().values() for target in group.values()]
    for path in targets + re.findall(r"patchswarm\.(?:daemon|storage|protocol)(?:\.\w+)+", text):
        try:
            module, name = importlib.import_module(path).__name__, None
        except ModuleNotFoundError:
            module, name = re.fullmatch(r"(.*)[.:](\w+)", path).groups()
        calls = re.findall(rf"\b{module.rpartition('.')[2]}\.(\w+)\(", text)  # such as sglang_loader.request(
        offered.setdefault(module, set()).update(filter(None, [name, *calls]))
    return offered


def python_api():
    """Return the signature of each offered name, and of its classes' members."""
    api = {}
    for path, offered in sorted(offered_names().items()):
        module, names = importlib.import_module(path), api.setdefault(path, {})
        for name in sorted(offered):
            value = getattr(module, name)
            names[name] = signature(value)
            for member in members(value) if inspect.isclass(value) else ():
                names[f"{name}.{member}"] = signature(getattr(value, member, None))
    return api


def error_classes():
    """Return the public and built-in classes that catch each public error, and its problem type."""
    package = importlib.import_module("patchswarm")
    public = {value: name for name in package.__all__ if inspect.isclass(value := getattr(package, name))}
    return {
        name: [public.get(base, base.__name__) for base in kind.__mro__[1:-2] if base in public or not is_ours(base)]
        + ([f"slug={kind.slug}"] if hasattr(kind, "slug") else [])
        for kind, name in public.items()
        if issubclass(kind, Exception)
    }


def entry_points():
    project = tomllib.loads((package_root() / "pyproject.toml").read_text())["project"]
    return {"console_scripts": project["scripts"], **project["entry-points"]}


def spelled_names():
    """Return the environment variables, HTTP headers and metrics that the source spells out, and the exit codes."""
    strings = []
    for path in sources():
        nodes = list(ast.walk(ast.parse(path.read_text())))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        strings += [str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
    text = "\n".join(strings)
    exits = importlib.import_module("patchswarm.daemon.errors").Exit
    return {
        "variables": sorted(set(re.findall(r"^PATCHSWARM_[A-Z_]+$", text, re.MULTILINE))),
        "headers": sorted(set(re.findall(r"\b(?:X|Patchswarm)(?:-[A-Z][A-Za-z]*)+\b", text))),
        "metrics": sorted(set(re.findall(r"^patchswarm_\w*[a-z]$", text, re.MULTILINE))),
        "exit codes": [f"{each.name}={each.value}" for each in exits],
    }


def walk_commands(command=None, name="patchswarm"):
    command = command or importlib.import_module("patchswarm.daemon.cli").main
    yield name, command.params
    if isinstance(command, click.Group):
        context = click.Context(command)
        for sub in command.list_commands(context):
            yield from walk_commands(command.get_command(context, sub), f"{name} {sub}")


def commands():
    """Return every command's flags and arguments; required ones end in `!`."""
    return {
        name: [flag + "!" * each.required for each in params for flag in each.opts + each.secondary_opts]
        for name, params in walk_commands()
    }


def option_values():
    """Return the choices of every command's options, as `--flag=choice`, and their variables, as `--flag=$NAME`."""

    def values(option):
        variables = [option.envvar] if isinstance(option.envvar, str) else option.envvar or ()
        return [*getattr(option.type, "choices", ()), *(f"${each}" for each in variables)]

    return {
        name: [f"{flag}={value}" for each in params for flag in each.opts for value in values(each)]
        for name, params in walk_commands()
    }


def module_commands(modules):
    """Return the flags and choices in the help of each module that `python -m` runs."""
    return {
        module: sorted(set(re.findall(r"--[\w-]+|(?<=[{,])\w+(?=[,}])", output("-m", module, "--help"))))
        for module in modules
    }


def output(*arguments):
    return subprocess.run([sys.executable, "-P", *arguments], check=True, stdout=subprocess.PIPE, text=True).stdout


def walk_structs(kind, path):
    """Yield the path, the class name and the encoded field names of a struct and of every struct inside it."""
    if inspect.isclass(kind) and issubclass(kind, msgspec.Struct):
        fields = msgspec.structs.fields(kind)
        yield path, kind.__name__, [field.encode_name for field in fields]
        for field in fields:
            yield from walk_structs(field.type, f"{path}.{field.encode_name}")
    else:
        for each in typing.get_args(kind):
            yield from walk_structs(each, path)


def struct_fields(**roots):
    """Return the fields of these structs and of those inside them: by class name, and by path."""
    found = [each for path, kind in roots.items() for each in walk_structs(kind, path)]
    return {name: fields for _, name, fields in found}, {path: fields for path, _, fields in found}


def config_keys():
    by_class, by_path = struct_fields(config=importlib.import_module("patchswarm.daemon.config.schema").Config)
    return {"config": by_class, "config keys": by_path}


def routes_of(app):
    return sorted(f"{each.method} {each.resource.canonical}" for each in app.router.routes())


def metric_types(text):
    return {line.split()[2]: line.split()[3:] for line in text.splitlines() if line.startswith("# TYPE")}


def subclasses(kind):
    return [kind, *(each for child in kind.__subclasses__() for each in subclasses(child))]


def gateway_api():
    """Start a gateway of each role and return their routes, JSON fields, metrics and error responses."""
    server, status, constraint, group, errors = (
        importlib.import_module(f"patchswarm.daemon.gateway.{name}")
        for name in ("server", "status", "constraint", "update.group_lease", "errors")
    )
    routes, metrics = {}, {}
    by_class, by_path = struct_fields(
        status=status.Status, constraint=constraint.Constraint, hold=group.Hold, renewal=group.Renewal, held=group.Held
    )

    async def describe(role, **settings):
        config = server.GatewayConfig(listen=("127.0.0.1", 0), **settings)
        with mock.patch.object(web, "AppRunner", wraps=web.AppRunner) as runner:
            async with server.serve_gateway(config) as gateway, ClientSession() as session:
                routes[role], url = routes_of(runner.call_args.args[0]), "http://{}:{}".format(*gateway.address)
                by_path["health"] = list(await (await session.get(f"{url}/health")).json())
                metrics.update(metric_types(await (await session.get(f"{url}/patchswarm/metrics")).text()))

    with tempfile.TemporaryDirectory(dir="/tmp") as folder, socket.socket() as no_engine:
        no_engine.bind(("127.0.0.1", 0))
        no_daemon, url = Path(folder) / "patchswarm.sock", f"http://127.0.0.1:{no_engine.getsockname()[1]}"
        leader = {"engine_url": url, "socket": no_daemon, "stream": "a", "wait_on_update_calls": True}
        asyncio.run(describe("leader", engine="sglang", **leader))
        asyncio.run(describe("leader of vllm", engine="vllm", **leader))
        asyncio.run(describe("member", engine="none", socket=no_daemon, token="t" * 16))
    return {
        "gateway routes": routes,
        "gateway fields": by_class,
        "gateway json": by_path,
        "gateway metrics": metrics,
        "gateway errors": {
            kind.__name__: [kind.status] for kind in subclasses(errors.GatewayError) if ".gateway." in kind.__module__
        },
    }


def router_api():
    """Return the routes that `route` serves itself, their JSON fields, its metrics, and HAProxy's errors."""
    api = importlib.import_module("patchswarm.daemon.route.api").FleetApi(dict, mock.AsyncMock(), stream="a")

    async def describe(app):
        async with TestClient(TestServer(app)) as client:
            bodies = {
                path: await (await client.get(path)).json()
                for path in ("/workers", "/workers/patchswarm", "/list_workers")
            }
            bodies["/add_worker"] = await (await client.post("/add_worker", json=bodies["/workers/patchswarm"])).json()
        return {"routes": routes_of(app)} | {f"fields of {path}": list(body) for path, body in bodies.items()}

    config = output("-m", "patchswarm.daemon", "route", "--stream", "a", "--print-config")
    errors = {f"{kind}={status}" for kind, status in re.findall(r'"type":"(\w+)".*?"code":(\d+)', config)}
    stats = mock.Mock(servers=[], waiting=0, refused=0)
    metrics = importlib.import_module("patchswarm.daemon.route.metrics").render_metrics("a", stats, None, 0)
    return {
        "router": asyncio.run(describe(api.application())) | {"errors": sorted(errors)},
        "router metrics": metric_types(metrics.decode()),
    }


def http_api():
    """Start a head and return its routes with their parameters, its JSON fields and its metrics."""
    connection = importlib.import_module("patchswarm.daemon.local.probe")._Connection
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
        subprocess.run([*PROGRAM, *init], check=True, capture_output=True)
        with subprocess.Popen([*PROGRAM, "daemon", "--home", home], stdout=sys.__stderr__) as daemon:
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
        "metrics": metric_types(metrics),
    }


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def offered_interface():
    text, names = manual(), spelled_names()
    # The other headers are an engine's, or internal to the router.
    names["headers"] = [each for each in names["headers"] if each in text or each.startswith(("X-Weight", "Patch"))]
    names["metrics"] = [
        each for each in names["metrics"] if each.startswith("patchswarm_gateway_")
    ]  # some need an engine
    interface = {
        "commands": commands(),
        "option values": option_values(),
        "module commands": module_commands(sorted(set(re.findall(r"python -m (patchswarm[\w.]*\w)", text)))),
        **config_keys(),
        "entry points": entry_points(),
        "names": names,
        **http_api(),
        **gateway_api(),
        **router_api(),
        "error classes": error_classes(),
        "python": python_api(),
    }
    return {section: entries for section, entries in interface.items() if section not in BY_CLASS_NAME}


if __name__ == "__main__":
    with contextlib.redirect_stdout(sys.stderr):
        interface = offered_interface()
    sections = (
        f'"{section}": {{\n' + ",\n".join(f"{json.dumps(k)}: {json.dumps(v)}" for k, v in entries.items()) + "\n}"
        for section, entries in interface.items()
    )
    print("{\n" + ",\n".join(sections) + "\n}")
