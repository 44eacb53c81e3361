"""A program of 0.12.0 that tries every way to a state, after a newer release has changed it.

It opens the agents "owned" and "shared", prints a line, and waits for one. It then prints as JSON
what each attempt gave: whether the state has the tag "new", or the error's name.
"""

import json

import headwater


def has_tag(state):
    return "new" in state.data["tags"]


def in_bulk(hw, name, ids):
    (found,) = (each for each in hw.recover_many(ids) if each.agent_id == name)
    if error := getattr(found, "error", None):
        raise error
    return has_tag(found.state)


def by_claim(hw, name):
    with hw.agent(name) as agent:
        return has_tag(agent.state)


def by_change(agent):
    with agent.change() as state:
        state.step += 1
        return has_tag(state)


def by_update(shared):
    shared.update(lambda state: state.messages.append("old"))
    return has_tag(shared.state)


def outcome(attempt, *arguments):
    try:
        return attempt(*arguments)
    except headwater.HeadwaterError as error:
        return type(error).__name__


READS = {
    "get": lambda hw, name: has_tag(hw.get(name).state),
    "at": lambda hw, name: has_tag(hw.at(name, 2).state),
    "some": lambda hw, name: in_bulk(hw, name, [name]),
    "all": lambda hw, name: in_bulk(hw, name, None),
    "fork": lambda hw, name: has_tag(hw.fork(name, 2, f"{name}-fork").state),
    "claim": by_claim,
}

if __name__ == "__main__":
    with headwater.connect() as client:
        owned, shared = client.open("owned"), client.shared("shared")
        print("ready", flush=True)
        names = input().split()
        found = {
            f"{way} {n}": outcome(read, client, n) for n in names for way, read in READS.items()
        }
        found |= {"owner": outcome(by_change, owned), "writer": outcome(by_update, shared)}
        print(json.dumps(found), flush=True)
