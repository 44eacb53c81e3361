"""Shown patches lead from each shown state to the next, and carry nothing else."""

from dataclasses import dataclass

from hypothesis import example, given
from hypothesis import strategies as st

from headwater import Update
from headwater.state.diff import diff
from headwater.state.json_patch import json_patch, replacing
from headwater.state.model import new_document
from headwater.state.values.conversion import Types
from headwater.web.shown_fields import ShownFields
from tests.support.pages import applied


@dataclass
class Pair:
    a: object
    b: object


VALUES = st.recursive(
    st.sampled_from([None, 1, "x" * 70, "x" * 80, (1, 2)]),
    lambda inner: (
        st.dictionaries(st.sampled_from(["a", "b", "ab", "a/b", "$object", 1]), inner)
        | st.lists(inner, max_size=2)
        | st.builds(Pair, inner, inner)
    ),
    max_leaves=6,
)
PATHS = st.lists(st.sampled_from(["data.a", "data.a.a", "data.a.b.a", "data.b", "task.a", "step"]))


def document(value):
    stored = Types.any().store(value)[0]
    return new_document() | {"data": {"a": stored, "ab": ["SECRET", stored]}, "task": stored}


@given(PATHS, st.lists(VALUES, min_size=2, max_size=5))
@example(["data.a.a"], ["x" * 70, "x" * 80, [1], [1, 1], {"a": 1, "b": 1}, {"b": 1}])
@example(["data.a.b.a"], [{"a": 1, "b": {"a": 1}}, {"a": 1}])
def test_a_reader_has_the_shown_state_after_each_patch(paths, values):
    shown, page, before = ShownFields(paths), None, None
    for after in map(document, values):
        patch = replacing(after) if before is None else json_patch(diff(before, after))
        update = Update(agent_id="a", version=1, patch=list(shown.patch(patch)))
        page, before = applied(page, update), after
        assert page == shown.state(after)
        assert "SECRET" not in update.to_json()


def test_a_path_leads_into_an_object_and_a_parent_includes_its_parts():
    assert ShownFields(["task.a"]).state(document(Pair(1, 2))) == {"task": {"a": 1}}
    assert ShownFields(["task", "task.a"]).state(document({"b": 2})) == {"task": {"b": 2}}
