"""Generated programs of edits, which run alike on a state and on plain Python objects."""

import random
from collections import defaultdict
from collections.abc import Mapping, MutableSequence, MutableSet
from dataclasses import dataclass, field, fields, is_dataclass
from typing import Any, NamedTuple

from pydantic import BaseModel

FIELDS = {"data": dict, "messages": list, "tool_contexts": dict, "task": None}
KEYS = ("a", "b", "c", 7)


@dataclass
class Note:
    body: Any = None
    tags: list = field(default_factory=list)


@dataclass(slots=True)
class Slotted:
    body: Any = None


class Plan(BaseModel):
    body: Any = None
    todo: Any = None


class Pair(NamedTuple):
    left: Any
    right: Any


TYPES = [Note, Slotted, Plan, Pair]


@dataclass
class PlainState:
    data: dict = field(default_factory=dict)
    messages: list = field(default_factory=list)
    tool_contexts: dict = field(default_factory=dict)
    task: Any = None


def attributes(value):
    if isinstance(value, BaseModel):
        return list(type(value).model_fields)
    return [each.name for each in fields(value)] if is_dataclass(value) else []


def children(value):
    if isinstance(value, Mapping):
        return [value[key] for key in value]
    if isinstance(value, MutableSequence | tuple):
        return list(value)
    return [getattr(value, name) for name in attributes(value)]


def frozen(value):
    """What a value holds now, with its types and its order, and with nothing shared."""
    if isinstance(value, Mapping):
        return "dict", [(key, frozen(value[key])) for key in value]
    if isinstance(value, MutableSet):
        return "set", sorted(value)
    if isinstance(value, MutableSequence):
        return "list", [frozen(item) for item in value]
    if isinstance(value, tuple) or attributes(value):
        return type(value).__name__, [frozen(item) for item in children(value)]
    return value


def frozen_state(state):
    return [frozen(getattr(state, name)) for name in FIELDS]


def unshared(value):
    """A deep copy in which no two places hold the same object, as in a stored state."""
    if isinstance(value, dict):
        return {key: unshared(item) for key, item in value.items()}
    if type(value) in (list, tuple, set):
        return type(value)(map(unshared, value))
    if isinstance(value, Pair):
        return Pair(*map(unshared, value))
    if names := attributes(value):
        return type(value)(**{name: unshared(getattr(value, name)) for name in names})
    return value


def reaches(value, target):
    return value is target or any(reaches(child, target) for child in children(value))


def size(value):
    return 1 + sum(map(size, children(value)))


class Program:
    """One block. Its choices depend only on the seed and on what it reads, so two runs agree for as
    long as their states behave alike. ``refusals`` is filled by the run on plain objects.
    """

    def __init__(self, seed, state, refusals):
        self.random, self.state, self.refusals = random.Random(seed), state, refusals
        self.variables, self.trace, self.asked = [], [], 0

    def run(self):
        for _ in range(self.random.randint(1, 14)):
            self.step()
        self.trace.append([frozen(each) for each in self.variables])
        return self.trace

    def step(self):
        if self.random.random() < 0.15:
            return self.assign_field()
        target = self.existing()
        value = self.value()
        if self.refuses(lambda: reaches(value, target) or size(value) > 60):
            value = self.scalar()
        if isinstance(target, Mapping):
            edits = self.dict_edits(target, value)
        elif isinstance(target, MutableSet):
            edits = self.set_edits(target)
        elif isinstance(target, MutableSequence):
            edits = self.list_edits(target, value)
        elif names := attributes(target):
            edits = {"setattr": lambda: setattr(target, self.random.choice(names), value)}
        else:
            return None
        name = self.random.choice(list(edits))
        result = edits[name]()
        self.trace.append((name, frozen(result)))
        return self.variables.append(result) if "pop" in name else None

    def refuses(self, is_unfit):
        """A cycle or a large value, which only identities of plain objects reveal."""
        if isinstance(self.state, PlainState):
            self.refusals.append(is_unfit())
        self.asked += 1
        return self.refusals[self.asked - 1]

    def assign_field(self):
        name = self.random.choice(list(FIELDS))
        old = getattr(self.state, name)
        self.variables.append(old)
        if FIELDS[name] is None:
            new = self.value()
        else:
            fitting = Mapping if FIELDS[name] is dict else MutableSequence
            others = [each for each in self.variables if isinstance(each, fitting)]
            new = self.random.choice([self.derived(old), self.derived(old), *others[:1]])
        self.variables.append(new)
        setattr(self.state, name, new)
        self.trace.append(name)

    def existing(self):
        """A variable or a field, or something within it."""
        if self.variables and self.random.random() < 0.55:
            value = self.random.choice(self.variables)
        else:
            value = getattr(self.state, self.random.choice(list(FIELDS)))
        while self.random.random() < 0.55:
            inner = [each for each in children(value) if not isinstance(each, int | str | None)]
            if not inner:
                break
            value = self.random.choice(inner)
        self.variables.append(value)
        return value

    def scalar(self):
        return self.random.choice([self.random.randrange(1000), "text", None])

    def value(self, depth=0):
        choice = self.random.random()
        if choice < 0.15 or depth > 2:
            return self.scalar()
        if choice < 0.45:
            return self.existing()
        if choice < 0.6:
            value = self.derived(self.existing())
        else:
            one, other = self.value(depth + 1), self.value(depth + 1)
            value = self.random.choice(
                [
                    {"a": one, "b": other},
                    [one, other],
                    [one, other],
                    {},
                    defaultdict(list, a=one),
                    (one, other),
                    {1, 2},
                    Note(one),
                    Slotted(one),
                    Plan(body=one, todo=other),
                    Pair(one, other),
                ]
            )
        self.variables.append(value)
        return value

    def derived(self, old):
        """A new container that holds items of an old one."""
        if isinstance(old, Mapping):
            rest = {key: old[key] for key in list(old)[1:]}
            return self.random.choice([{**old, "c": []}, rest, dict(old.copy()), old | {"a": 1}])
        if isinstance(old, MutableSequence):
            filtered = [each for each in old if self.random.random() < 0.7]
            return self.random.choice([old[1:], [*old, {}], [[], *old], filtered, old.copy()])
        return old

    def dict_edits(self, target, value):
        key = self.random.choice(KEYS)
        return {
            "set": lambda: target.__setitem__(key, value),
            "set again": lambda: target.__setitem__(key, value),
            "update": lambda: target.update({key: value, "b": value}),
            "setdefault": lambda: target.setdefault(key, value),
            "del": lambda: target.__delitem__(key) if key in target else None,
            "pop": lambda: target.pop(key, None),
            "popitem": lambda: target.popitem() if target else None,
            "clear": lambda: target.clear() if self.random.random() < 0.3 else None,
            "compare": lambda: target == {key: target[key] for key in target},
        }

    def list_edits(self, target, value):
        edits = {
            "append": lambda: target.append(value),
            "append again": lambda: target.append(value),
            "insert": lambda: target.insert(0, value),
            "extend": lambda: target.extend([value, value]),
            "compare": lambda: target == list(target),
        }
        if not target:
            return edits
        i, j = self.random.randrange(len(target)), self.random.randrange(len(target))

        def swap():
            target[i], target[j] = target[j], target[i]

        return edits | {
            "set": lambda: target.__setitem__(i, value),
            "slice": lambda: target.__setitem__(slice(i, j), [value]),
            "filter": lambda: target.__setitem__(slice(None), target[::2]),
            "del": lambda: target.__delitem__(i),
            "pop": lambda: target.pop(i),
            "pop last": target.pop,
            "swap": swap,
            "reverse": target.reverse,
            "sort": lambda: target.sort(key=lambda each: repr(frozen(each))),
        }

    def set_edits(self, target):
        element = self.random.randrange(4)
        return {
            "add": lambda: target.add(element),
            "discard": lambda: target.discard(element),
            "union": lambda: target.__ior__({element, 9}),
        }
