"""What a shell line of a page says, and whether that can be said: the command is there, and takes those options.

Nothing is run here. Programs that are not ours are known by name, so that a new one is a decision.
"""

import importlib.util
import re
import shlex
import tomllib
from pathlib import Path

import click

from patchswarm.daemon.cli.app import main
from patchswarm.daemon.compat.aliases import ALIASES
from patchswarm.daemon.node.api.server import endpoints

from .markdown import ROOT

FOREIGN = {"cat", "cp", "export", "hf", "install", "ln", "modprobe", "python", "python3", "sysctl", "systemctl"}
FOREIGN |= {"cd", "jobs", "kill", "sleep", "source", "trap", "vllm"}
"""Programs whose own options are not looked at."""


class WrongError(Exception):
    """A line of a page says what cannot be said."""


def lines_of(text):
    """Logical lines of a script: without comments, empty lines, here-documents and a function's frame."""
    text = re.sub(r"<<'EOF'\n.*?\nEOF$", "", text, flags=re.DOTALL | re.MULTILINE)
    joined = re.sub(r"\\\n\s*", " ", text)
    lines = (re.sub(r"\s+# .*", "", line).strip() for line in joined.split("\n"))
    return [line for line in lines if line and not re.match(r"#|\w+\(\) \{$|\}$", line)]


def commands_of(line):
    """The commands in a line, each as its words: pipes, lists and redirections taken apart."""
    line = re.sub(r"^\w+=\(.*\)$", "", line)  # an array's assignment
    line = re.sub(r" 2>(&1)?", lambda found: "" if found[1] else " >", line)
    lexer = shlex.shlex(line, posix=True, punctuation_chars="|&;<>(){}")
    lexer.whitespace_split = True
    found, words, skip = [], [], False
    for word in lexer:
        if set(word) <= set("|&;(){}"):
            found.append(words)
            words = []
        elif set(word) <= set("<>"):
            skip = True
        elif skip:
            skip = False
        else:
            words.append(word)
    return [own for own in map(_own, [*found, words]) if own]


def _own(words):
    """The command itself: without assignments, loop keywords, `sudo -u USER`, and what starts it in a container."""
    while words:
        if re.match(r"[A-Z_]+=", words[0]) or words[0] in {"until", "do", "done", "srun"}:
            words = words[1:]
        elif words[0] == "sudo":
            words = words[3:] if words[1] == "-u" else words[1:]
        elif words[0] == "kubectl" and "--" in words:
            words = words[words.index("--") + 1 :]
        elif image := next((at for at, word in enumerate(words) if re.match(r"patchswarm:\d", word)), None):
            if "build" in words:
                return words
            words = ["patchswarm", *(words[image + 1 :] or ["daemon"])]
        else:
            break
    return words


def check_line(line):
    """Raise WrongError unless every command in the line is one that exists, with these options."""
    for words in commands_of(line):
        name = re.sub(r"^python3\.\d+$", "python3", Path(words[0]).name)
        if name == "patchswarm":
            check_patchswarm(words[1:])
        elif words[0].startswith("scripts/"):
            check_script(words)
        elif name in CHECKS:
            CHECKS[name](words)
        elif name not in FOREIGN:
            raise WrongError(f"{name}: no program that tests/docs/commands.py knows how to check")


def check_patchswarm(arguments):
    """Raise WrongError unless the command line is understood, values included."""
    command, path = main, "patchswarm"
    while isinstance(command, click.Group) and arguments[:1] != ["--version"]:
        if not arguments or arguments[0] not in command.commands:
            raise WrongError(f"{path} {' '.join(arguments[:1])}: no such command")
        path, command, arguments = f"{path} {arguments[0]}", command.commands[arguments[0]], arguments[1:]
    try:
        command.make_context(path, list(arguments))
    except click.exceptions.Exit:  # --help
        pass
    except click.ClickException as error:
        raise WrongError(f"{path} {' '.join(arguments)}: {error.format_message()}") from None


def check_mention(span):
    """Raise WrongError unless what a sentence says of `patchswarm …` or `scripts/…` is there: names and options."""
    words = [word for word in re.split(r"[ \[\]|=]+", span) if word]
    if words[0].startswith("scripts/"):
        check_script(words)
        return
    command = main
    for word in words[1 : [*words, "--"].index("--")]:
        if isinstance(command, click.Group) and re.fullmatch(r"[a-z-]+", word):
            if word not in command.commands:
                if "|" in span:  # `publisher adopt | rotate`
                    continue
                raise WrongError(f"{span}: no command {word}")
            command = command.commands[word]
        elif word.startswith("--") and not any(word in each.opts + each.secondary_opts for each in command.params):
            raise WrongError(f"{span}: no option {word}")


def check_script(words):
    """Raise WrongError unless the script is there, and its source or that of what it runs knows the options."""
    script = ROOT / words[0]
    if not script.exists():
        raise WrongError(f"{words[0]}: no such script")
    options = [word.split("=")[0] for word in words[1:] if re.match(r"-\w|--\w", word)]
    text = script.read_text() if words[1:] else ""
    modules = re.findall(r"(?:scripts/lib/(?=\w+\.py)|-m |exec_module )([\w.]+)", text)
    if script.name == "bench" and words[1:] and words[1] != "NAME":
        modules = re.findall(rf"^{re.escape(words[1])} +([\w.]+)", text, re.MULTILINE)
        if not modules:
            raise WrongError(f"{words[1]}: no such benchmark")
        modules.append("measuring")
    for module in modules:
        path = ROOT / "scripts" / "lib" / module.removesuffix(".py").replace(".", "/")
        sources = path.rglob("*.py") if path.is_dir() else [path.with_suffix(".py")]
        text += "".join(source.read_text() for source in sources if source.exists())
    for option in options:
        if not re.search(rf"(?<![\w-]){re.escape(option)}(?![\w-])", text):
            raise WrongError(f"{words[0]}: no option {option}")


def check_curl(words):
    """Raise WrongError unless what is asked of the daemon's socket is an endpoint of its API."""
    if "--unix-socket" not in words:
        return
    method = words[words.index("-X") + 1] if "-X" in words else "GET"
    for url in (word for word in words if word.startswith("http://localhost")):
        path = url.removeprefix("http://localhost").partition("?")[0]
        if not any(
            endpoint.method == method and re.fullmatch(re.sub(r"\\{[^}]*\\}", "[^/]+", re.escape(endpoint.path)), path)
            for endpoint in endpoints(None, None)
        ):
            raise WrongError(f"{method} {path}: no such endpoint")


def check_pip(words):
    """Raise WrongError unless the extras that are asked for exist."""
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    for word in words:
        for extra in filter(None, re.sub(r"^.*\[|\].*$|^[^\[]*$", "", word).split(",")):
            if extra not in extras:
                raise WrongError(f"{word}: no extra {extra}")


def check_files(words):
    """Raise WrongError unless the files of the repository that the command names are there."""
    for word in words:
        if word.startswith("scripts/") and not (ROOT / word).exists():
            raise WrongError(f"{word}: no such file")


def check_sbatch(words):
    """Raise WrongError unless the batch script is there, and `serve` takes its arguments."""
    at = next(at for at, word in enumerate(words) if word.endswith(".sbatch"))
    if words[at:] == ["train.sbatch"]:  # the user's own, which the page shows
        return
    check_script([words[at]])
    check_patchswarm(["serve", *words[at + 1 :]])


CHECKS = {"sbatch": check_sbatch, "curl": check_curl, "pip": check_pip}
CHECKS |= dict.fromkeys(("helm", "kubectl", "podman", "sky"), check_files)


def check_name(dotted):
    """Raise WrongError unless `patchswarm.a.b.name` is a module, or a name that one defines; nothing is imported."""
    parts = dotted.split(".")
    if parts[1] == "integrations" and (alias := ALIASES.get(".".join(parts[1:3]))):
        parts[1:3] = alias.modules[0].split(".")
    for count in range(len(parts), 1, -1):
        try:
            spec = importlib.util.find_spec(".".join(parts[:count]))
        except ModuleNotFoundError:
            continue
        if spec is None:
            continue
        rest = parts[count:]
        if not rest:
            return
        if spec.origin and re.search(
            rf"^(?:async )?(?:def|class) {rest[0]}\b|^{rest[0]}\b.* = |^    {rest[0]},|import (?:\w+, )*{rest[0]}\b",
            Path(spec.origin).read_text(),
            re.MULTILINE,
        ):
            return
        break
    raise WrongError(f"{dotted}: nothing has this name")
