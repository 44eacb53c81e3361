import pytest

import headwater
from headwater import AGAIN, CallFailed, ConfigError, Failed
from headwater.state.values.codec import pack
from headwater.testing import Harness, crash_at_every_point


@pytest.fixture
def twice(function):
    @function
    async def twice(ctx, task):
        first = await ctx.ask("approval", "pay 5?", timeout="1h", default="silence")
        await ctx.sleep("1h")
        return [first, await ctx.ask("approval", "pay 5000?", answer_type=bool)]

    return twice


@pytest.mark.slow
def test_a_late_answer_does_not_answer_the_next_question(twice):
    def scenario(h):
        h.start("a", kind=twice)
        [first] = h.state("a").data["interrupts"]
        assert first["value"] == "pay 5?"
        assert h.agents(waiting_for="approval") == h.agents(waiting_for="interrupt") == ["a"]
        h.advance("90m")
        assert h.state("a").data == {}
        h.send("a", True, topic="approval")
        h.advance("1h")
        with pytest.raises(CallFailed, match="not being asked"):
            h.hw.call("a", True, topic=first["id"])
        with pytest.raises(CallFailed, match="only an agent's first question"):
            h.hw.call("a", True, topic="approval")
        [second] = h.state("a").data["interrupts"]
        with pytest.raises(CallFailed, match="must be a bool"):
            h.hw.call("a", "no", topic=second["id"])
        assert h.hw.call("a", False, topic=second["id"]) == ["silence", False]

    crash_at_every_point(scenario, twice)


@pytest.mark.parametrize(("after", "answer"), [("30m", "yes"), ("2h", "silence")])
def test_an_answer_counts_by_when_it_was_sent(twice, after, answer):
    with Harness(twice) as h:
        h.start("a", kind=twice)
        h.pause("a")
        h.advance(after)
        h.send("a", "yes", topic="approval")
        h.advance("1d")
        h.resume("a")
        h.advance("1h")
        [second] = h.state("a").data["interrupts"]
        assert h.hw.call("a", True, topic=second["id"]) == [answer, True]


def test_the_caller_of_an_answer_does_not_wait_through_a_sleep(twice):
    with Harness(twice) as h:
        h.start("a", kind=twice)
        assert h.hw.call("a", "yes", topic="approval", timeout=1) is None


def test_a_message_is_not_an_approval(function):
    @function
    async def careless(ctx, task):
        assert await ctx.receive("other", timeout=0) is None
        return bool(await ctx.receive())

    with Harness(careless) as h, pytest.raises(ConfigError, match="neither true nor false"):
        h.send("c", False, start=careless)


@pytest.fixture
def chat(function):
    @function
    async def chat(ctx, task):
        message = await ctx.receive("user")
        answer = await ctx.model(str.upper, message.payload)
        if message.payload == "pay":
            answer = await ctx.ask("approval", answer)
        if message.payload != "quiet":
            ctx.messages.append(answer)
            ctx.data[1] = len(ctx.messages)
            ctx.reply(message, answer)
        return AGAIN

    return chat


@pytest.mark.slow
def test_a_turn_answers_its_call_or_the_call_that_answers_its_question(chat):
    def scenario(h):
        h.start("c", kind=chat)
        assert h.hw.call("c", "a", topic="user", key="1") == "A"
        [question] = h.hw.call("c", "pay", topic="user")["__interrupt__"]
        assert h.hw.call("c", "fine", topic=question["id"]) == "fine"
        with pytest.raises(CallFailed, match=r"without ctx\.reply"):
            h.hw.call("c", "quiet", topic="user")
        assert (h.state("c").messages, h.state("c").data) == (["A", "fine"], {1: 2})

    crash_at_every_point(scenario, chat)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("turns", [100, pytest.param(10_000, marks=pytest.mark.long)])
def test_a_turn_takes_three_changes_and_leaves_no_bookkeeping(chat, turns):
    def after(count):
        for _ in range(count):
            h.hw.call("c", "a", topic="user")
        h.advance(0)
        contexts = h.state("c").tool_contexts
        for name in ("brief_replies", "forgotten"):
            contexts["headwater.runtime"].pop(name, None)
        return h.hw.get("c").version, len(pack(contexts))

    with Harness(chat) as h:
        h.start("c", kind=chat)
        (version, size), (later_version, later_size) = after(10), after(turns)
    assert later_version - version == 3 * turns
    assert later_size <= size + 30  # its numbers have more digits


def test_each_message_reopens_a_function_for_one_turn(function):
    @function
    async def ticket(ctx, task):
        ctx.messages.append((await ctx.receive()).payload)
        return len(ctx.messages)

    with Harness(ticket) as h:
        for text in "abc":
            h.send("t", text, start=ticket, run=False)
        h.advance(0)
        assert (h.result("t"), h.state("t").messages) == (3, ["a", "b", "c"])


def test_a_repeated_call_streams_its_draft_anew():
    def model(ctx):
        for token in ("Hel", None, "lo"):
            ctx.stream(token)

    @headwater.function
    async def chat(ctx):
        await ctx.run(model, ctx, idempotent=True)
        await ctx.sleep("1h")

    with Harness(chat, faults=["error after call 0"]) as h:
        h.start("c", kind=chat)
        assert [each["text"] for each in h.state("c").data["stream"].values()] == ["Hello"]
        h.advance("1h")
        assert h.state("c").data == {}


@headwater.function
def search(ctx, hours):
    ctx.sleep(f"{abs(hours)}h")
    return hours if hours > 0 else Failed("nothing found")


def research_of(function, runs=None, **options):
    @function
    async def research(ctx, task):
        if runs is not None:
            runs.append(1)
        found = await ctx.gather([await ctx.spawn(search, each) for each in task], **options)
        await ctx.sleep("1d")
        return [each.reason if isinstance(each, Failed) else each for each in found]

    return research


@pytest.mark.slow
@pytest.mark.parametrize("cancel_rest", [False, True])
def test_gather_returns_what_has_arrived_by_its_deadline(function, cancel_rest):
    research = research_of(function, timeout="3h", cancel_rest=cancel_rest)

    def scenario(h):
        h.start("r", kind=research, task=[1, -2, 9])
        h.advance("2d")
        assert h.result("r") == [1, "nothing found", "it did not finish in time"]
        assert (len(h.agents(status="cancelled")), h.inbox("r")) == (cancel_rest, [])

    crash_at_every_point(scenario, research, search)


def test_a_report_that_cannot_end_the_wait_causes_no_replay(function):
    with Harness(research := research_of(function, runs := []), search) as h:
        h.start("r", kind=research, task=list(range(1, 21)))
        h.advance("2d")
        assert (h.result("r"), len(runs)) == (list(range(1, 21)), 3)


def test_a_fork_and_a_restored_parent_get_the_outcomes_of_the_same_children(function):
    with Harness(research := research_of(function), search) as h:
        h.start("r", kind=research, task=[0.01, 0.02])
        h.hw.fork("r", waiting := h.hw.get("r").version, "copy")
        h.start("copy", kind=research)
        h.advance("2d")
        for version in (waiting, 1):
            h.hw.restore("r", version)
            h.start("r", kind=research)
            h.advance("2d")
            assert h.result("r") == h.result("copy") == [0.01, 0.02]
        assert len(h.agents(kind=search)) == 2


def test_turns_without_calls_free_their_recorded_values(function):
    @function
    async def ticker(ctx, task):
        ctx.data["last"] = ctx.now()
        await ctx.sleep("1m")
        return AGAIN

    with Harness(ticker) as h:
        h.start("t", kind=ticker)
        sizes = []
        for _ in range(2):
            h.advance("10m")
            sizes.append(len(h.state("t").tool_contexts["headwater.effects"]))
    assert sizes[0] == sizes[1]
