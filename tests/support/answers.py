"""Answers by a question's id, as a person who has read the question gives them."""


def open_question(hw, agent_id):
    """The oldest open question. `hw` is a client or a harness."""
    return getattr(hw, "hw", hw).get(agent_id).state.data["interrupts"][0]


def answer_open(hw, agent_id, value, **options):
    return hw.send(agent_id, value, topic=open_question(hw, agent_id)["id"], **options)
