"""The program of docs/tool-loops.md, and a scripted model for it."""

import json
import re
from types import ModuleType

from tests.support.processes import ROOT

PAGE = (ROOT / "docs/tool-loops.md").read_text(encoding="utf-8")
PROGRAM, CLIENT = re.findall(r"(?ms)^```python\n(.*?)^```", PAGE)


def edited(code, changes):
    for old, new in changes.items():
        assert code.count(old) == 1, old
        code = code.replace(old, new)
    return code


def load(path, code=PROGRAM):
    """A program as a module. A clean-up reads its source file."""
    path.write_text(code)
    module = ModuleType(path.stem)
    exec(compile(code, path, "exec"), vars(module))
    return module


def lookup(invoice):
    return "lookup", json.dumps({"invoice": invoice})


def pay(invoice, amount):
    return "pay", json.dumps({"invoice": invoice, "amount": amount})


class ScriptedModel:
    """A ``reply`` for ``mock_server``. The Nth reply of a turn calls the tools of the Nth round,
    and the reply after the last round has only its text. As a real model does, it gives a repeated
    request another reply, and refuses a conversation with an open tool call.
    """

    def __init__(self, *rounds):
        self.rounds, self.requests = rounds, []

    def __call__(self, messages):
        self.requests.append(messages)
        calls = [call for each in messages for call in each.get("tool_calls") or []]
        answered = [each["tool_call_id"] for each in messages if each["role"] == "tool"]
        if sorted(call["id"] for call in calls) != sorted(answered):
            return 400
        try:
            for call in calls:
                json.loads(call["function"]["arguments"])
        except ValueError:
            return 500  # as llama.cpp does
        number, position = len(self.requests), round_of(messages)
        reply = {"role": "assistant", "content": f"Reply {number}."}
        if position < len(self.rounds):
            reply["tool_calls"] = [
                {
                    "id": f"call_{number}_{index}",
                    "type": "function",
                    "function": {"name": name, "arguments": arguments},
                }
                for index, (name, arguments) in enumerate(self.rounds[position])
            ]
        return reply

    @property
    def asked_rounds(self):
        return [round_of(each) for each in self.requests]


def round_of(messages):
    """The number of the model's replies since the user's last message."""
    roles = [each["role"] for each in reversed(messages)]
    return roles[: roles.index("user")].count("assistant")


def results(messages):
    return [each["content"] for each in messages if each["role"] == "tool"]


def questions(hw, agent_id):
    return hw.get(agent_id).state.data.get("interrupts", [])
