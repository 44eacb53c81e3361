"""Spans, as OpenTelemetry's SDK exports them."""

import asyncio

import pytest

import headwater
from headwater.node.hosted import kind_of
from headwater.tracing import is_tracing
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
        "headwater.agent_id": name, "headwater.kind": name, "error.type": "KeyError"
    }  # fmt: skip
    (effect,) = spans("effect")
    *_, made, failed = [each for each in spans("change") if each.parent == step.context]
    assert effect.parent == step.context and effect.attributes["headwater.effect"] == "send"
    assert made.status.is_ok and made.attributes["headwater.version"] > 0
    assert not failed.status.is_ok
    assert {"headwater.agent_id": name} in [each.attributes for each in spans("recovery")]
