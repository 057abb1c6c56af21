"""`find_recipe` finds a version exactly if its bytes can be put together."""

from hypothesis import given
from hypothesis import strategies as st

from patchswarm.protocol.chain.durability import MIRROR, Holding, find_recipe
from patchswarm.protocol.wire.manifest import BlobRef, Route, Transition, TransitionPart


def patch(source, target, size=1, nodes=(b"head",)):
    parts = tuple(TransitionPart(node, b"", 0, 1, size, *[BlobRef(b"", 0, b"", ())] * 3) for node in nodes)
    kind = Route.BASE if source == target else Route.STEP if source else Route.FULL
    return Transition("s", 1, int(target), kind, source, target, source + b">" + target, parts)


def test_a_step_counts_only_with_its_base():
    patches, head = [patch(b"", b"1"), patch(b"1", b"2")], {b"head": Holding(patches={b"1>2"})}
    assert find_recipe([b"2", b"1"], patches, head) is None
    recipe = find_recipe([b"2", b"1"], patches, head | {b"host": Holding([b"1"])})
    assert (recipe.target, recipe.start, recipe.chain, recipe.places) == (b"2", b"1", (patches[1],), {b"head", b"host"})


def test_a_sharded_patch_needs_every_part():
    nodes = b"head", b"a", b"b"
    patches, holdings = [patch(b"", b"1", nodes=nodes)], dict.fromkeys(nodes, Holding(parts={b">1"}))
    assert find_recipe([b"1"], patches, holdings).places == set(nodes)
    for node in nodes:
        assert find_recipe([b"1"], patches, holdings | {node: Holding()}) is None


def test_the_recipe_has_the_fewest_bytes():
    patches = [patch(b"", b"1", 100), patch(b"1", b"2", 5), patch(b"", b"2", 104), patch(b"2", b"3")]
    mirror = {MIRROR: Holding(patches={each.attempt for each in patches})}
    assert find_recipe([b"3"], patches, mirror).chain == tuple(patches[2:])


NAMES = [b"5", b"4", b"3", b"2", b"1"]
PATCHES = [patch(source, target) for source in (b"", *NAMES) for target in NAMES]
HOLDINGS = st.builds(
    Holding, st.sets(st.sampled_from(NAMES), max_size=1), st.sets(st.sampled_from([each.attempt for each in PATCHES]))
)


def made_by(holdings):
    made = {b"", *(name for held in holdings for name in held.versions)}
    stored = [each for each in PATCHES if any(each.attempt in held.patches for held in holdings)]
    for _ in NAMES:
        made |= {each.target for each in stored if each.source in made}
    return made


@given(st.dictionaries(st.sampled_from([b"a", b"b", MIRROR]), HOLDINGS))
def test_it_agrees_with_applying_every_patch_and_its_places_suffice(holdings):
    recipe = find_recipe(NAMES, PATCHES, holdings)
    assert (recipe.target if recipe else b"") == max(made_by(holdings.values()))
    if recipe:
        assert recipe.target in made_by([holdings[place] for place in recipe.places])
        assert [recipe.start, *(p.target for p in recipe.chain)] == [*(p.source for p in recipe.chain), recipe.target]
