"""Spans, as OpenTelemetry's SDK exports them."""

import asyncio

import pytest

import headwater
from headwater.diagnostics.tracing import is_tracing
from headwater.node.hosted import kind_of
from headwater.testing import Harness, crash_at_every_point
from tests.support.processes import eventually

pytestmark = pytest.mark.kafka


@pytest.fixture
def spans(monkeypatch):
    from opentelemetry import trace
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    monkeypatch.delenv("OTEL_SDK_DISABLED", raising=False)
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", None)
    monkeypatch.setattr(trace, "_TRACER_PROVIDER_SET_ONCE", trace.Once())
    assert not is_tracing()
    provider, exporter = TracerProvider(shutdown_on_exit=False), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(provider)
    yield lambda name: [s for s in exporter.get_finished_spans() if s.name == f"headwater.{name}"]
    assert not [each for each in exporter.get_finished_spans() if "PRIVATE" in each.to_json()]


class Plain(headwater.HostedAgent):
    def step(self, agent):
        with agent.effect("send", key="PRIVATE") as effect:
            effect.run(str, "PRIVATE")
        with agent.change() as state:
            state.data["PRIVATE"] = "PRIVATE"
        with agent.change():
            raise KeyError("PRIVATE")


class Awaiting(headwater.HostedAgent):
    async def step(self, agent):
        async with agent.effect("send", key="PRIVATE") as effect:
            await effect.run(asyncio.sleep, 0, "PRIVATE")
        async with agent.change() as state:
            state.data["PRIVATE"] = "PRIVATE"
        async with agent.change():
            raise KeyError("PRIVATE")


@pytest.mark.parametrize("cls", [Plain, Awaiting])
def test_a_step_has_its_changes_and_effects_without_their_content(config, spans, cls):
    from headwater.node.node import Node, NodeSettings

    name = cls.__name__
    cls.max_attempts = 1
    node = Node(config.with_(node_id=name, lease="30s"), {name: kind_of(cls)}, NodeSettings())
    try:
        node.start()
        node.client.start(name, kind=name)
        eventually(lambda: spans("step"), 90, "a step ends")
        node.client.recover(name)
    finally:
        node.close()
    step = spans("step")[0]
    assert step.attributes == {
        "headwater.agent_id": name, "headwater.kind": name, "error.type": "KeyError",
        "gen_ai.operation.name": "invoke_agent", "gen_ai.agent.name": name,
        "gen_ai.agent.id": name, "gen_ai.conversation.id": name,
    }  # fmt: skip
    (effect,) = spans("effect")
    *_, made, failed = [each for each in spans("change") if each.parent == step.context]
    assert effect.parent == step.context and effect.attributes["headwater.effect"] == "send"
    assert effect.attributes["gen_ai.operation.name"] == "execute_tool"
    assert effect.attributes["gen_ai.tool.name"] == "send"
    assert made.status.is_ok and made.attributes["headwater.version"] > 0
    assert not failed.status.is_ok
    assert {"headwater.agent_id": name} in [each.attributes for each in spans("recovery")]


class Helper(headwater.HostedAgent):
    def step(self, agent):
        return headwater.Done(1)


class Desk(headwater.HostedAgent):
    """Takes questions in one step, asks a helper in the next, and finishes with its report."""

    async def step(self, agent):
        async with agent.change() as state:
            if state.status == "asked":
                state.spawn(f"{agent.agent_id}/{state.step}", kind=Helper)
                state.status, state.step = "helped", state.step + 1
            elif state.inbox.take("children"):
                state.status = "idle"
                return headwater.Done(state.step)
            elif state.inbox.take("question"):
                state.status = "asked"
                return None
            return headwater.Wait("children" if state.status == "helped" else "question")


def traced():
    from opentelemetry import trace

    return trace.get_tracer("test").start_as_current_span("request")


def steps_of(spans, agent_id, cause):
    """The agent's steps in the trace of the span ``cause``."""
    steps = [each for each in spans("step") if each.attributes["gen_ai.agent.id"] == agent_id]
    return [each for each in steps if each.context.trace_id == cause.context.trace_id]


def test_a_trace_follows_start_send_spawn_and_reopening(config, spans):
    from headwater.node.node import Node, NodeSettings

    async def ask_again():
        async with headwater.connect(config) as connection:
            with traced() as span:
                await connection.send("desk", "PRIVATE", topic="question", start=Desk)
        return span

    kinds = {cls.__name__: kind_of(cls) for cls in (Desk, Helper)}
    node = Node(config.with_(node_id="desk", lease="30s"), kinds, NodeSettings())
    try:
        node.start()
        with traced() as started:
            node.client.start("desk", kind=Desk)
        eventually(lambda: steps_of(spans, "desk", started), 90, "the first step ends")
        with traced() as sent:
            node.client.send("desk", "PRIVATE", topic="question")
        assert node.client.result("desk", timeout=90) == 1
        again = asyncio.run(ask_again())
        eventually(lambda: len(steps_of(spans, "desk", again)) == 3, 90, "the second run ends")
    finally:
        node.close()
    assert [s.parent.span_id for s in steps_of(spans, "desk", started)] == [started.context.span_id]
    for number, cause in enumerate((sent, again)):
        takes, spawns, finishes = steps_of(spans, "desk", cause)[-3:]
        (helps,) = steps_of(spans, f"desk/{number}", cause)
        parents = [each.parent.span_id for each in (takes, spawns, helps, finishes)]
        assert parents == [each.context.span_id for each in (cause, cause, spawns, helps)]


def test_a_trace_survives_every_crash_and_links_further_messages(spans):
    def scenario(harness):
        harness.start("desk", kind=Desk)
        causes = []
        for _ in range(2):
            with traced() as span:
                harness.send("desk", "PRIVATE", topic="question", run=False)
            causes.append(span)
        harness.advance(0)
        assert steps_of(spans, "desk/0", causes[0])
        assert not steps_of(spans, "desk", causes[1])
        links = steps_of(spans, "desk", causes[0])[0].links
        assert [each.context.span_id for each in links] == [c.context.span_id for c in causes]

    assert crash_at_every_point(scenario, Desk, Helper) > 10


def test_nothing_is_stored_without_tracing_and_nothing_is_left_behind(request):
    def stored():
        with Harness(Desk, Helper) as harness:
            with traced():
                harness.send("desk", "x", topic="question", start=Desk)
            return b"".join(each.value() for each in harness._cluster.records), harness.state(
                "desk"
            )

    assert b"trace" not in stored()[0]
    request.getfixturevalue("spans")
    runtime = stored()[1].tool_contexts["headwater.runtime"]
    assert "trace" in runtime and "traces" not in runtime


@pytest.mark.parametrize(
    ("header", "is_valid"),
    [(f"00-{7:032x}-{9:016x}-01", True), (f"00-{0:032x}-{9:016x}-01", False), ("\xff", False)],
)
def test_a_trace_follows_the_header_of_a_sources_record(spans, header, is_valid):
    class Fed(Desk):
        sources = (headwater.Source("question"),)

    with Harness(Fed, Helper) as harness:
        harness.feed("question", "PRIVATE", key="desk", headers={"traceparent": header.encode()})
        assert harness.result("desk") == 1
    first = spans("step")[0]
    assert (first.parent and first.parent.span_id) == (9 if is_valid else None)
    assert {each.context.trace_id == 7 for each in spans("step")} == {is_valid}


def test_a_functions_calls_are_spans_of_its_step_without_their_keys(spans):
    @headwater.function
    async def shout(ctx):
        await ctx.run(str.upper, "PRIVATE", key="PRIVATE")

    with Harness(shout) as harness:
        harness.start("shout", kind=shout)
    [call], [step] = spans("effect"), spans("step")
    assert call.attributes["headwater.effect"] == "upper"
    assert call.parent.span_id == step.context.span_id
