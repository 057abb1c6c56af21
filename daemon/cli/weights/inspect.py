"""The `inspect` command: report update sparsity and patch size between versions."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ...config.home import Home
from ...errors import BadInputError
from .. import completers, console, options
from ..connect import client_of

if TYPE_CHECKING:
    from ....storage.patch.change_stats import ChangeStats, ExponentPart, Part
    from ...client.client import Client
    from ...ipc.errors import UnknownVersionError
    from ...ipc.schemas import VersionInfo


@dataclass(frozen=True, slots=True)
class Pair:
    """Two checkpoint directories to compare, and their display names."""

    old: str
    new: str
    old_directory: Path
    new_directory: Path


def _stream_argument(ctx: click.Context, parameter: click.Parameter, value: str | None) -> str | None:
    return None if value is None else options.stream_argument(ctx, parameter, value)


@click.command()
@click.option(
    "--dirs",
    "directories",
    nargs=2,
    multiple=True,
    metavar="OLD NEW",
    type=click.Path(path_type=Path),
    help="Two checkpoint directories; needs no daemon. Repeat it for more steps.",
)
@click.option(
    "--stream",
    metavar="NAME",
    callback=_stream_argument,
    shell_complete=completers.streams,
    help="Compare versions of this stream that this node holds.",
)
@click.option(
    "--version",
    "numbers",
    metavar="N",
    multiple=True,
    type=click.IntRange(0, 2**63 - 1),
    shell_complete=completers.versions,
    help="The version to compare with the one before; repeatable.  [default: the newest here]",
)
@click.option(
    "--from",
    "start",
    metavar="N",
    type=click.IntRange(0, 2**63 - 1),
    shell_complete=completers.versions,
    help="Compare with this version instead of the one before.",
)
@click.option(
    "--plot",
    metavar="FILE",
    type=click.Path(path_type=Path),
    help="Also draw it, as .png, .svg or .pdf; needs matplotlib.",
)
@options.json
@options.home
@options.socket
def inspect(
    *,
    directories: Sequence[tuple[Path, Path]],
    stream: str | None,
    numbers: Sequence[int],
    start: int | None,
    plot: Path | None,
    as_json: bool,
    home: Home,
    socket: Path | None,
) -> None:
    """Show how much changes from one version to the next.

    Shows the share of changed values (overall, by dtype, by group of tensors and by exponent), how many ULPs they
    moved, and the patch's size next to the size bound. Give --dirs or --stream. This node must have the files of the
    newer version. The older one is rebuilt in a temporary folder if necessary.
    """
    if bool(directories) == (stream is not None):
        raise click.UsageError("give either --dirs OLD NEW or --stream NAME")
    if stream is None and (numbers or start is not None):
        raise click.UsageError("--version and --from need --stream")
    if start is not None and len(numbers) > 1:
        raise click.UsageError("--from cannot be used with more than one --version")
    draw = _drawing(plot) if plot is not None else None
    with contextlib.ExitStack() as held:
        if stream is None:
            pairs = [Pair(str(old), str(new), old, new) for old, new in directories]
        else:
            pairs = held.enter_context(_leased(client_of(home, socket), stream, numbers, start))
        found = [(pair, _compare(pair, quiet=as_json)) for pair in pairs]
    if as_json:
        console.print_json({"transitions": [_document(pair, stillness) for pair, stillness in found]})
    else:
        for number, (pair, stillness) in enumerate(found):
            if number:
                click.echo()
            _print(pair, stillness)
    if draw is not None:
        draw([(pair.old, pair.new, stillness) for pair, stillness in found])


@contextlib.contextmanager
def _leased(client: Client, stream: str, numbers: Sequence[int], start: int | None) -> Iterator[list[Pair]]:
    """Yield the versions to compare, and lease them meanwhile. Raises UnknownVersionError if one is not held here."""
    from ...ipc.errors import UnknownVersionError, require_published

    known = client.versions(stream)
    held = [version.version for version in known if version.path or version.on_demand]
    steps = [(_before(known, number) if start is None else start, number) for number in sorted(numbers or held[:1])]
    gone = {old for old, _ in steps if old not in held} & {version.version for version in known}
    if not steps or any(old == new or not (old in gone or old in held) or new not in held for old, new in steps):
        for number in (*numbers, start):
            require_published(stream, number, [version.version for version in known])
        raise _not_held(stream, held, steps)
    wanted = sorted({number for step in steps for number in step if number in held})
    if any(each.on_demand and each.version in wanted for each in known) and len(wanted) > client.node().slots:
        from ...errors import BadInputError

        # The lease on the older version would keep the newer one out of the slot for ever.
        raise BadInputError(
            f"this node rebuilds on demand, and has too few slots to hold {len(wanted)} versions of {stream!r} at once",
            remedy="copy each with 'patchswarm pull --version N', and compare with --dirs",
        )
    with contextlib.ExitStack() as leases:
        paths = {}
        for number in wanted:
            try:
                paths[number] = leases.enter_context(client.lease(stream, number)).path
            except UnknownVersionError:  # a newer version has taken its slot since
                gone.add(number)
        for number in sorted(gone):
            paths[number] = Path(leases.enter_context(tempfile.TemporaryDirectory(prefix="patchswarm-")), f"v{number}")
            click.echo(f"rebuilding version {number} in {paths[number]}", err=True)
            client.pull(stream, paths[number], number)
        yield [Pair(f"{stream} {old}", f"{stream} {new}", paths[old], paths[new]) for old, new in steps]


def _before(known: Sequence[VersionInfo], number: int) -> int:
    """Return the version that was committed before `number`, or `number` itself if none is known."""
    numbers = [version.version for version in known]
    if number not in numbers:
        return number
    return (numbers[numbers.index(number) + 1 :] or [number])[0]


def _not_held(stream: str, held: Sequence[int], steps: Sequence[tuple[int, int]]) -> UnknownVersionError:
    """Return the error for versions that cannot be compared. It names the missing version and the available ones."""
    from ...ipc.errors import UnknownVersionError

    here = f"it has {', '.join(map(str, sorted(held)))}" if held else "it has none"
    for old, new in steps:
        if new not in held:
            return UnknownVersionError(
                f"version {new} of {stream!r} is not on this node; {here}", remedy="name one of these"
            )
        if old == new:
            return UnknownVersionError(
                f"this node knows no version of {stream!r} before {new}; {here}", remedy="give --from"
            )
        if old not in held:
            return UnknownVersionError(
                f"version {old} of {stream!r} is no longer on this node; {here}",
                remedy=f"run 'patchswarm pull --version {old}' and compare with --dirs, or lease versions to keep them",
            )
    return UnknownVersionError(f"no version of {stream!r} is on this node yet", remedy="wait for one, or use --dirs")


def _compare(pair: Pair, *, quiet: bool) -> ChangeStats:
    """Compare the checkpoints, and show the progress. Raises BadInputError."""
    from ....protocol.codec.chunk import CodecOptions
    from ....storage.checkpoint import reader
    from ....storage.errors import NotACheckpointError, NotComparableError, SourceChangedError
    from ....storage.patch.change_stats import compare_checkpoints

    try:
        with (
            reader.scan(pair.old_directory) as old,
            reader.scan(pair.new_directory) as new,
            console.progress(quiet=quiet) as show,
        ):
            return compare_checkpoints(
                old, new, codec=CodecOptions(), progress=lambda done, total: show("compare", done, total)
            )
    except (NotACheckpointError, NotComparableError, SourceChangedError) as error:
        raise BadInputError(str(error)) from None


def _document(pair: Pair, stillness: ChangeStats) -> dict[str, Any]:
    import msgspec

    return {"old": pair.old, "new": pair.new, **msgspec.to_builtins(stillness)}


def _print(pair: Pair, found: ChangeStats) -> None:
    from ...config.units import format_size

    ratio = f"{found.full_bytes / found.patch_bytes:,.1f}x smaller" if found.patch_bytes else "nothing to send"
    click.echo(f"{pair.old} -> {pair.new}")
    click.echo(f"  changed  {found.changed_fraction:.3%} ({found.changed:,} of {found.elements:,} elements)")
    click.echo(f"  patch    {format_size(found.patch_bytes)} of {format_size(found.full_bytes)}, {ratio}")
    if found.patch_bytes:
        click.echo(
            f"           {format_size(found.one_band_patch_bytes)} in the quick form, which hosts under 'serve' get"
        )
    click.echo(
        f"  bound    {format_size(found.bound_bytes)} for the tensors, which take "
        f"{format_size(found.tensor_patch_bytes)}: {found.bound_reached:.1%} of it reached"
    )
    click.echo()
    _print_parts("DTYPE", found.dtypes)
    click.echo()
    _print_parts("GROUP", found.groups)
    if found.exponents:
        click.echo()
        console.print_columns(
            ("DTYPE", "EXPONENT", "ELEMENTS", "CHANGED", "SHARE"),
            [
                (part.dtype, f"2^{part.exponent}", f"{part.elements:,}", f"{part.changed:,}", _share(part))
                for part in found.exponents
            ],
        )
    if found.distances:
        click.echo()
        console.print_columns(
            ("ULPS", "CHANGED", "SHARE"),
            [
                (
                    f"{part.least}" if part.least == part.most else f"{part.least}-{part.most}",
                    f"{part.changed:,}",
                    f"{part.changed / found.changed:.3%}",
                )
                for part in found.distances
            ],
        )


def _print_parts(header: str, parts: Sequence[Part]) -> None:
    console.print_columns(
        (header, "TENSORS", "ELEMENTS", "CHANGED", "SHARE"),
        [(part.name, f"{part.tensors:,}", f"{part.elements:,}", f"{part.changed:,}", _share(part)) for part in parts],
    )


def _share(part: Part | ExponentPart) -> str:
    return f"{part.changed_fraction:.3%}"


def _drawing(path: Path) -> Callable[[Sequence[tuple[str, str, ChangeStats]]], None]:
    """Return a function that plots into `path`. Raises BadInputError now, before measuring, if that cannot work."""
    from . import plots

    plots.check(path)
    return lambda found: plots.draw(path, found)
