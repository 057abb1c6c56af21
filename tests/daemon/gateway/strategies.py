"""Hypothesis strategies for what requests ask of a gateway."""

from hypothesis import strategies as st

from patchswarm.daemon.gateway.constraint import Constraint

versions = st.integers(0, 12)
maybe = st.none() | versions
constraints = st.builds(
    Constraint,
    min_version=maybe,
    exact_version=maybe,
    max_version=maybe,
    any_of=st.none() | st.lists(versions, min_size=1, max_size=4).map(tuple),
)
