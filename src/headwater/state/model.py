"""The state of one agent: the document that the log holds, and `AgentState`, its user-owned copy.

A document is a plain dict with exactly the keys of `FIELDS`. Agent id and version are not in it:
they belong to the agent's head.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, cast

from headwater.errors import InvalidState, UnsupportedValue
from headwater.state.values.codec import SCALARS, canonical, copy_and_pack, pack
from headwater.state.values.conversion import NO_TYPES, Proxy, Types
from headwater.state.values.equivalents import as_builtin
from headwater.state.values.scalars import Refused, check_text
from headwater.state.values.tags import MARK_BYTES

Document = dict[str, Any]

FIELD_TYPES: dict[str, tuple[type, ...] | None] = {
    "session_id": (str,),
    "request_id": (str, type(None)),
    "status": (str,),
    "step": (int,),
    "max_steps": (int, type(None)),
    "task": None,
    "data": (dict,),
    "messages": (list,),
    "execution_history": (list,),
    "tool_contexts": (dict,),
    "metadata": (dict,),
}
"""The fields of a document, in order, with the exact types that each may have; None for any."""

FIELDS = tuple(FIELD_TYPES)

_HASH_TAG = b"headwater.state.v2\0"
_ARRAY_OF_TWO = b"\x92"
"""The MessagePack header of an array with two items."""


def new_document() -> Document:
    """The document of an agent that has not done anything yet."""
    return {
        "session_id": "",
        "request_id": None,
        "status": "new",
        "step": 0,
        "max_steps": None,
        "task": None,
        "data": {},
        "messages": [],
        "execution_history": [],
        "tool_contexts": {},
        "metadata": {},
    }


def wrong_type(name: str, value: Any) -> str | None:
    """The error message if a field's value has the wrong type, else None."""
    types = FIELD_TYPES[name]
    if types is None or type(value) in types:
        return None
    wanted = " or ".join("None" if cls is type(None) else cls.__name__ for cls in types)
    return f"{name} must be {wanted}, not {type(value).__name__}"


def field_value(name: str, value: Any) -> Any:
    """``value`` as the builtin that a field holds. Raises `UnsupportedValue` for a wrong type.

    A view is checked by its content, and returned unchanged.
    """
    types = FIELD_TYPES[name]
    if types is None:
        return value
    try:
        if type(value) not in types:
            value = as_builtin(value)
            content = value._stored() if isinstance(value, Proxy) else value
            if reason := wrong_type(name, content):
                raise UnsupportedValue(reason, (name,))
        if type(value) is str and not value.isascii():
            check_text(value)
        return value
    except Refused as error:
        raise UnsupportedValue(f"{name} cannot be stored: {error.reason}", (name,)) from None


class _Uncopied:
    """The fields that a state has not copied from its document yet. Thread-safe."""

    def __init__(self, stored: dict[str, Any], types: Types) -> None:
        self._stored, self._types = stored, types
        self._copies: dict[str, Any] = {}

    def take(self, name: str) -> Any:
        """The copy of a field; the same one for threads that ask together."""
        if (stored := self._stored.get(name)) is not None:
            self._copies.setdefault(name, self._types.load(stored))
            self._stored.pop(name, None)  # so that the state does not keep the field twice
        if name not in self._copies:
            raise AttributeError(name)
        return self._copies[name]


class _CopiedOnUse:
    """Fills an empty slot of an `AgentState` when it is first read."""

    __slots__ = ("_uncopied",)
    _uncopied: _Uncopied

    if not TYPE_CHECKING:  # a type checker would accept any attribute

        def __getattr__(self, name: str) -> Any:
            if name not in FIELD_TYPES:
                return object.__getattribute__(self, name)  # raises the usual error
            value = self._uncopied.take(name)
            setattr(self, name, value)
            return value

    def __getstate__(self) -> tuple[Any, dict[str, Any]]:
        """Copies and pickles have all fields, and nothing of the document."""
        attributes, slots = cast("tuple[Any, dict[str, Any]]", super().__getstate__())
        slots.pop("_uncopied", None)
        return attributes, slots


@dataclass(slots=True, eq=False)
class AgentState(_CopiedOnUse):
    """A plain copy of an agent's state, the caller's own: changing it changes nothing elsewhere.

    Two states are equal when every value is the same, types included: ``1``, ``1.0`` and ``True``
    differ, and a NaN equals a NaN.

    Notes:
    - Integers of any size, text with lone surrogates and the order of a dict are preserved.
    - A datetime that is naive, or has a ``timezone`` or ``ZoneInfo``, comes back the same. With any
      other ``tzinfo``, it comes back as the same moment and local time with a fixed offset.
    - A value that stands in two places is stored twice, so the next change finds two values.
    - Headwater adds nothing to ``execution_history``. It keeps effects and waits in
      ``tool_contexts``.
    - A new state has the status "new" and the step 0. Its ``task``, ``max_steps`` and
      ``request_id`` are None, and its ``session_id``, lists and dicts are empty.
    """

    agent_id: str
    session_id: str = ""
    request_id: str | None = None
    status: str = "new"
    step: int = 0
    max_steps: int | None = None
    task: Any = None
    data: dict[str, Any] = field(default_factory=dict)
    messages: list[Any] = field(default_factory=list)
    execution_history: list[Any] = field(default_factory=list)
    tool_contexts: dict[str, Any] = field(default_factory=dict)
    metadata: dict[str, Any] = field(default_factory=dict)

    def to_document(self, types: Types | None = None) -> Document:
        """A document with deep copies of the fields.

        Raises `UnsupportedValue`, naming the place, for a value that cannot be stored. Without
        ``types``, objects need not be of a named class.
        """
        fields = {name: field_value(name, getattr(self, name)) for name in FIELDS}
        document: Document = (types or Types.any()).store(fields)[0]
        return document

    @classmethod
    def from_document(
        cls, agent_id: str, document: Document, types: Types = NO_TYPES
    ) -> AgentState:
        """The state that a document holds, as a deep copy."""
        fields, packed = copy_and_pack(document)
        if MARK_BYTES in packed:  # without a tag, the stored forms are the values
            fields = types.load(fields)
        return cls(agent_id, **fields)

    def __eq__(self, other: object) -> bool:
        if type(other) is not AgentState:
            return NotImplemented
        mine, theirs = _id_and_fields(self), _id_and_fields(other)
        try:
            store = Types.any().store
            return canonical(store(mine)[0]) == canonical(store(theirs)[0])
        except UnsupportedValue:
            return mine == theirs

    __hash__ = None  # type: ignore[assignment]


def state_on_demand(agent_id: str, document: Document, types: Types) -> AgentState:
    """Like `AgentState.from_document`, but each field is copied when it is first used. So nothing
    may change the containers of ``document`` afterwards.
    """
    state = AgentState(agent_id, **document)
    stored = {name: value for name, value in document.items() if type(value) not in SCALARS}
    for name in stored:
        delattr(state, name)
    state._uncopied = _Uncopied(stored, types)  # type: ignore[misc]  # an inherited slot
    return state


def document_of(state: AgentState, types: Types) -> Document:
    """The document of an application's state.

    An overridden ``to_document`` is given no types, because it need not have that parameter.
    """
    if type(state).to_document is AgentState.to_document:
        return state.to_document(types)
    return state.to_document()


def _id_and_fields(state: AgentState) -> list[Any]:
    return [getattr(state, name) for name in ("agent_id", *FIELDS)]


def state_hash(agent_id: str, document: Document) -> bytes:
    """SHA-256 over a version tag and the canonical form of ``[agent_id, document]``; 32 bytes.

    Raises `UnsupportedValue` for a document with an unsupported value.
    """
    # The array is assembled by hand. Packing a real list would put the document one level deeper,
    # which could exceed the depth limit.
    digest = hashlib.sha256(_HASH_TAG + _ARRAY_OF_TWO + pack(agent_id))
    digest.update(canonical(document))
    return digest.digest()


def validate(document: Document, agent_id: str, *, packed: bool = False) -> None:
    """Check that a document may be published.

    ``packed`` means that the caller has packed it, which has already checked its values. Raises
    `InvalidState`, whose ``check`` is one of those of `check_structure` or `broken_rule`.
    """
    if packed:
        _check_fields(document, agent_id)
    else:
        check_structure(document, agent_id)
    broken = broken_rule(document)
    if broken is not None:
        rule, reason = broken
        raise invalid_state(agent_id, rule, reason)


def broken_rule(document: Document) -> tuple[str, str] | None:
    """The first rule that a state breaks, and the reason; None for a valid state.

    The rules are "session_id", "status", "step" and "max_steps". This runs for every change, so it
    must stay fast.
    """
    if not document["session_id"]:
        return "session_id", "session_id is required, but empty"
    if not document["status"]:
        return "status", "status is required, but empty"
    step, limit = document["step"], document["max_steps"]
    if step < 0:
        return "step", "step is below 0"
    if limit is not None and step > limit:
        return "max_steps", "step is beyond max_steps"
    return None


def check_structure(document: Document, agent_id: str) -> None:
    """Check that a document can be read and changed, whatever its values mean.

    Raises `InvalidState`, whose ``check`` is "fields", "types", "agent_id" or "values".
    """
    _check_fields(document, agent_id)
    try:
        for name, value in document.items():
            if type(value) not in SCALARS:
                pack(value, (name,))
    except UnsupportedValue as error:
        raise invalid_state(agent_id, "values", str(error)) from error


def _check_fields(document: Document, agent_id: str) -> None:
    if type(document) is not dict or document.keys() != FIELD_TYPES.keys():
        names = ", ".join(FIELDS)
        raise invalid_state(agent_id, "fields", f"its fields must be exactly {names}")
    for name in FIELDS:
        if reason := wrong_type(name, document[name]):
            raise invalid_state(agent_id, "types", reason)
    if type(agent_id) is not str or not agent_id:
        raise invalid_state(agent_id, "agent_id", "the agent id must be a non-empty str")


def invalid_state(agent_id: str, check: str, reason: str) -> InvalidState:
    """The error for a state that fails a check."""
    return InvalidState(
        f"the state of agent {agent_id!r} fails the check {check!r}: {reason}", check
    )
