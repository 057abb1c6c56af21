"""`patchswarm inspect`: what it prints of two directories, and of two versions that a real daemon holds."""

import asyncio
import json
import re
import sys

import numpy as np
import pytest
from click.testing import CliRunner
from daemon.single import EACH_STEP, head_of, member_of
from support.checkpoints import model, stepped, tensor, write
from support.timing import until

from patchswarm.daemon.cli import app
from patchswarm.daemon.client import client as client_module
from patchswarm.daemon.errors import Exit
from patchswarm.daemon.ipc.schemas import VersionInfo

STREAM = "qwen"


def run(*arguments, code=Exit.OK):
    result = CliRunner().invoke(app.main, ["inspect", *map(str, arguments)])
    assert result.exit_code == code, (result.stdout, result.stderr, result.exception)
    assert "Traceback" not in result.output
    return result


@pytest.fixture
def steps(tmp_path):
    """Three steps of a model."""
    random = np.random.default_rng(1)
    tensors = [model(1)]
    tensors += [stepped(tensors[0], random)]
    tensors += [stepped(tensors[1], random)]
    return [write(tmp_path / f"step{number}", each) for number, each in enumerate(tensors)]


def sections(text):
    """The tables of the output: each as its rows, by the first word of its header."""
    tables = [block.splitlines() for block in text.split("\n\n")[1:]]
    return {(rows[0].split()[0], rows[0].split()[1]): [row.split() for row in rows[1:]] for rows in tables}


# -- directories -----------------------------------------------------------------------------------------------------


def test_two_directories_are_compared_without_a_daemon(steps):
    text = run("--dirs", *steps[:2]).stdout
    first = text.splitlines()
    assert first[0] == f"{steps[0]} -> {steps[1]}"
    assert first[1].split()[0] == "changed"
    assert first[1].endswith("of 1,177,600 elements)")
    assert "x smaller" in first[2]
    assert "hosts under 'serve'" in first[3]
    assert first[4].endswith("of it reached")
    tables = sections(text)
    assert [row[0] for row in tables["DTYPE", "TENSORS"]] == ["BF16"]
    assert [row[0] for row in tables["GROUP", "TENSORS"]] == [
        "embed.weight",
        "layers.*.down.weight",
        "layers.*.norm.weight",
        "layers.*.up.weight",
    ]
    assert {row[0] for row in tables["DTYPE", "EXPONENT"]} == {"BF16"}
    assert tables["ULPS", "CHANGED"][0][0] == "1"


def test_a_program_is_told_everything(steps):
    result = run("--dirs", *steps[:2], "--dirs", *steps[1:], "--json")
    assert result.stderr == ""
    first, second = json.loads(result.stdout)["transitions"]
    assert (first["old"], first["new"]) == (str(steps[0]), str(steps[1]))
    assert (second["old"], second["new"]) == (str(steps[1]), str(steps[2]))
    for found in (first, second):
        assert found["changed_fraction"] == found["changed"] / found["elements"] > 0
        assert sum(group["changed"] for group in found["groups"]) == found["changed"]
        assert found["bound_reached"] == found["bound_bytes"] / found["tensor_patch_bytes"]


def test_the_same_directory_twice_is_nothing_to_send(steps):
    text = run("--dirs", steps[0], steps[0]).stdout
    assert "changed  0.000% (0 of 1,177,600 elements)" in text
    assert "nothing to send" in text
    assert "ULPS" not in text


def test_integers_have_no_exponents(tmp_path):
    random = np.random.default_rng(1)
    before = {"t": tensor("U8", (64, 64), random)}
    after = stepped(before, random)
    text = run("--dirs", write(tmp_path / "a", before), write(tmp_path / "b", after)).stdout
    assert "EXPONENT" not in text
    assert "U8" in text


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda root: root / "missing", "missing .*not exist"),
        (lambda root: write(root / "other", model(1, layers=2)), r"tensor 'layers\.2\.down\.weight'"),
        (lambda root: write(root / "file", model(1)) / "config.json", r"config\.json .*not a directory"),
    ],
)
def test_a_directory_that_cannot_be_compared_is_one_clear_line(steps, tmp_path, make, message):
    result = run("--dirs", steps[0], make(tmp_path), code=Exit.BAD_INPUT)
    assert result.stdout == ""
    (line,) = [line for line in result.stderr.splitlines() if line.startswith("error:")]
    assert re.search(message, line)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([], "--dirs.* or --stream"),
        (["--dirs", "a", "b", "--stream", "qwen"], "--dirs.* or --stream"),
        (["--dirs", "a", "b", "--version", "3"], "--version.*--from.*--stream"),
        (["--stream", "qwen", "--version", "3", "--version", "4", "--from", "1"], "--from.*one --version"),
    ],
)
def test_options_that_do_not_go_together_are_a_wrong_command_line(arguments, message):
    assert re.search(message, run(*arguments, code=Exit.USAGE).stderr)


# -- pictures --------------------------------------------------------------------------------------------------------


@pytest.mark.extended
@pytest.mark.parametrize(("suffix", "begin"), [("png", b"\x89PNG"), ("svg", b"<?xml"), ("pdf", b"%PDF")])
def test_a_picture_is_drawn(steps, tmp_path, suffix, begin):
    picture = tmp_path / f"still.{suffix}"
    run("--dirs", *steps[:2], "--plot", picture)
    assert picture.read_bytes().startswith(begin)


@pytest.mark.extended
def test_a_picture_of_several_versions_shows_them_over_time(steps, tmp_path, monkeypatch):
    from matplotlib.figure import Figure

    drawn = []
    save = Figure.savefig
    monkeypatch.setattr(Figure, "savefig", lambda figure, path: drawn.append(figure) or save(figure, path))
    run("--dirs", *steps[:2], "--plot", tmp_path / "one.png")
    run("--dirs", *steps[:2], "--dirs", *steps[1:], "--plot", tmp_path / "two.png")
    run("--dirs", steps[0], steps[0], "--plot", tmp_path / "none.png")
    one, two, none = ([axes.get_title().split(",")[0] for axes in figure.axes] for figure in drawn)
    assert all(term in title for term, title in zip(["group", "exponent", "moved"], one, strict=True))
    assert none == one
    assert two[:4] == [*one, "Over versions"]
    assert [len(axes.lines) for axes in drawn[1].axes[:4]] == [0, 2, 0, 1]


@pytest.mark.extended
def test_only_the_groups_that_change_most_are_drawn(tmp_path, monkeypatch):
    from matplotlib.figure import Figure

    random = np.random.default_rng(1)
    before = {f"part{number:02}.weight": tensor("U8", (40 * (1 + number),), random) for number in range(40)}
    after = stepped(before, random, fraction=0.5)
    drawn = []
    monkeypatch.setattr(Figure, "savefig", lambda figure, _path: drawn.append(figure))
    run("--dirs", write(tmp_path / "a", before), write(tmp_path / "b", after), "--plot", tmp_path / "x.png")
    groups = drawn[0].axes[0]
    assert re.search(r"\b24\b", groups.get_title())
    assert [label.get_text() for label in groups.get_yticklabels()] == [
        f"part{number:02}.weight" for number in range(16, 40)
    ]


def test_without_matplotlib_it_says_what_to_install_and_measures_nothing(steps, tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    result = run("--dirs", *steps[:2], "--plot", tmp_path / "x.png", code=Exit.BAD_INPUT)
    assert re.search(r"^error: --plot.*pip install matplotlib\n$", result.stderr)
    assert result.stdout == ""


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("x.bmp", r"x\.bmp: .*\.png, \.svg, \.pdf"),
        ("picture", r"picture: .*\.png, \.svg, \.pdf"),
        ("missing/x.png", "missing .*not a directory"),
    ],
)
def test_a_picture_that_cannot_be_drawn_is_said_before_anything_is_measured(steps, tmp_path, name, message):
    result = run("--dirs", *steps[:2], "--plot", tmp_path / name, code=Exit.BAD_INPUT)
    assert re.fullmatch(f"error: {tmp_path}/{message}.*\n", result.stderr)


# -- versions --------------------------------------------------------------------------------------------------------


class Versions:
    """A client of a daemon that knows these versions, and holds those with a path."""

    def __init__(self, held, known):
        self.known = [
            VersionInfo(
                stream=STREAM, epoch=0, version=number, label="", manifest="", size_bytes=1, proven=True,
                path="/slots" if number in held else None,
            )
            for number in known
        ]  # fmt: skip

    def __call__(self, _socket):
        return self

    def versions(self, _stream):
        return self.known


@pytest.mark.parametrize(
    ("held", "arguments", "message"),
    [
        ([5, 7], ["--version", 6], "version 6 .* not .*has 5, 7"),
        ([5, 7], ["--version", 9], "no version 9: it is not published.*highest is 7"),
        ([4, 7], ["--version", 4], "before 4.*has 4, 7.*--from"),
        ([7], ["--from", 3], "version 3 .*no longer.*has 7;"),
        ([], ["--version", 7], "version 7 .*has none"),
        ([], [], "no version .*'qwen'.* yet"),
    ],
)
def test_a_version_that_is_not_held_is_one_line_that_says_which_are(monkeypatch, tmp_path, held, arguments, message):
    monkeypatch.setattr(client_module, "Client", Versions(held, [7, 6, 5, 4]))
    result = run("--stream", STREAM, *arguments, "--socket", tmp_path / "s", code=Exit.NOT_FOUND)
    assert re.match(f"error: .*{message}", result.stderr)
    assert result.stderr.count("\n") == 1


async def command(*arguments, code=Exit.OK):
    """Run the command beside the daemons of this test; what it printed, and what it complained of."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", "patchswarm.daemon", "inspect", *map(str, arguments)),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    printed, complained = await process.communicate()
    assert process.returncode == code, complained.decode()
    return printed.decode(), complained.decode()


@pytest.mark.extended
async def test_versions_that_a_real_daemon_holds_are_compared_under_leases(root, tmp_path):
    async with head_of(root, **EACH_STEP) as head, member_of(head, root) as member:
        tensors = [model(1)]
        tensors.append(stepped(tensors[0], np.random.default_rng(2)))
        directories = [write(tmp_path / f"{number}", each, shards=2) for number, each in enumerate(tensors)]
        here = ("--stream", STREAM, "--socket", member.config.local.socket)

        await head.publish(STREAM, directories[0])
        await member.committed(STREAM, 1)
        _, error = await command(*here, code=Exit.NOT_FOUND)
        assert re.search(rf"^error: .*{STREAM!r} before 1.*has 1;.*--from\n$", error)

        await member.node.service.lease(STREAM, 1, 60)
        published = await head.publish(STREAM, directories[1])
        await member.committed(STREAM, 2)
        (found,) = json.loads((await command(*here, "--json"))[0])["transitions"]
        (same,) = json.loads((await command("--dirs", *directories, "--json"))[0])["transitions"]
        assert (found.pop("old"), found.pop("new")) == (f"{STREAM} 1", f"{STREAM} 2")
        del same["old"], same["new"]
        assert found == same
        assert found["patch_bytes"] == pytest.approx(published.patch_bytes, rel=0.02)

        (back,) = json.loads((await command(*here, "--version", 1, "--from", 2, "--json"))[0])["transitions"]
        assert back["changed"] == found["changed"]
        assert member.node.replicas[STREAM].slots.leases.count() == 1  # the command's own are given back

        await until(lambda: all(slot.version == 2 for slot in head.node.replicas[STREAM].slots.slots()))
        printed, said = await command("--stream", STREAM, "--socket", head.config.local.socket, "--json")
        assert "rebuilding version 1" in said
        assert json.loads(printed)["transitions"][0]["changed"] == found["changed"]
