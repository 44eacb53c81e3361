"""The HTTP routes, on the Harness."""

import asyncio
import json
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from functools import partial
from typing import Annotated, Any
from uuid import UUID, uuid4

import httpx
import pytest
from fastapi import FastAPI, HTTPException, Response
from fastapi.testclient import TestClient
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt
from pydantic import AfterValidator, BaseModel, BeforeValidator, Field, HttpUrl, SecretStr

import headwater
from headwater import ConfigError, Done, Failed, HostedAgent, Migrations, Wait
from headwater.client.internals import use_migrations
from headwater.ext.langgraph import HostedGraph
from headwater.lifecycle.queries.finder import _common
from headwater.state import json_patch
from headwater.state.values.codec import MAX_DEPTH
from headwater.testing import Harness
from headwater.web import Caller, Exposed, WebAction, WebLimits, app, bearer, owner_of

pytestmark = pytest.mark.slow


class Item(BaseModel):
    name: str
    price: Decimal = Decimal(1)
    weight: float = 0


class Verdict(BaseModel):
    approved: bool
    reference: UUID = Field(default_factory=uuid4)


@dataclass
class Note:
    text: str


@headwater.function
async def order(ctx, item: Item):
    await ctx.run(str.upper, "secret", idempotent=True)
    ctx.publish(stage="asking", cost="SECRET")
    verdict = await ctx.ask("approval", item.name, answer_type=Verdict)
    if item.name == "coal":
        async with ctx.saga() as saga:
            saga.undo(str.lower, await ctx.run(str.upper, "paid", idempotent=True), idempotent=True)
            return Failed("rejected")
    if item.name == "gold":
        await ctx.ask("audit", "SECRET")
    return [verdict.approved, item.price, owner_of(ctx.agent_id)]


class Desk(HostedAgent):
    max_attempts = 1

    def step(self, agent):
        with agent.change() as state:
            for message in state.inbox.take("say", "note", "any"):
                state.messages.append(message.payload)
                refuses = message.payload == "refuse"
                state.inbox.reply(message, Failed("SECRET") if refuses else len(state.messages))
        if "raise" in agent.state.messages:
            raise ValueError("SECRET")
        if "fail" in agent.state.messages:
            return Failed("SECRET")
        return Done("bye") if "bye" in agent.state.messages else Wait(["say", "note", "any"])


def refund(state):
    return {"messages": [("assistant", f"refunded {interrupt('how much?', response_schema=int)}")]}


class Support(HostedGraph):
    graph = StateGraph(MessagesState).add_node(refund).add_edge(START, "refund").compile()
    follow_up = True

    def result(self, output):
        return output["messages"][-1].content


class Texts(BaseModel):
    messages: list[str]


ORDER = Exposed(
    order, task=Item, answers={"approval": Verdict}, show=["data.interrupts", "data.stage"]
)
DESK = Exposed(
    Desk, task=None, topics={"say": str, "note": Note, "any": Any, "idle": int}, show=["messages"]
)
SUPPORT = Exposed(Support, task=None, topics={"input": Texts}, answers={"interrupt": int | str})
YES, NO, JSON = {"approved": True}, {"approved": False}, {"Content-Type": "application/json"}
A, B = Caller("a"), Caller("b")


@pytest.fixture
def harness():
    with Harness(order, Desk, Support, retry=True) as harness:
        yield harness


@pytest.fixture
def client(harness):
    def make(caller=A, kinds=(ORDER, DESK, SUPPORT), **options):
        options.setdefault("authorize", lambda *_: caller)
        (api := FastAPI()).mount("/in", app(lambda: harness.hw, kinds, **options))
        return stack.enter_context(TestClient(api, base_url="http://testserver/in"))

    with ExitStack() as stack:
        yield make


@pytest.fixture
def web(client):
    web = client()
    assert web.put("/order/1", json={"name": "tea", "price": "9.90"}).status_code == 201
    assert web.put("/Desk/1", headers=JSON).status_code == 201
    return web


def post(web, path, body, key="k"):
    return web.post(path, json=body, headers={"Idempotency-Key": key})


def answers(web, agent="/order/1"):
    return (
        f"{agent}/answers/approval/{web.get(agent).json()['state']['data']['interrupts'][0]['id']}"
    )


def problem(response):
    return response.status_code, response.json()["error"]


def events(response):
    blocks = response.text.strip().split("\n\n")
    found = [dict(line.split(": ", 1) for line in each.splitlines()) for each in blocks]
    return [(each.get("id") or each["event"], json.loads(each["data"])) for each in found]


def every_route(web, order_id, desk_id, question):
    return [
        *(web.get(f"/order/{order_id}{path}") for path in ("", "/result?wait=0", "/events")),
        post(web, f"/order/{order_id}/answers/approval/{question}", YES),
        post(web, f"/order/{order_id}/cancel", {}),
        post(web, f"/Desk/{desk_id}/messages/say", "x"),
        post(web, f"/Desk/{desk_id}/calls/say", "x"),
    ]


def test_a_function_gets_its_typed_task_and_answer(web):
    assert web.get("/order/1").json()["status"] == "waiting"
    assert web.get("/order/1/result?wait=1").status_code == 202
    value = [True, {"$decimal": "9.90"}, "a"]
    assert post(web, answers(web), YES).json() == {"reply": value}
    assert web.get("/order/1/result").json() == {"status": "done", "value": value, "error": None}
    assert web.get("/order/1").headers["cache-control"] == "no-store"


def test_an_answer_that_makes_its_agent_fail_is_not_called_refused(web):
    web.put("/order/2", json={"name": "coal"})
    path = answers(web, "/order/2")
    assert {problem(post(web, path, NO)) for _ in range(2)} == {(409, "AgentFailed")}
    assert web.get("/order/2/result").json()["status"] == "failed"


def test_a_graph_takes_a_corrected_answer(web):
    web.put("/Support/1", json={})
    asked = post(web, "/Support/1/calls/input", {"messages": ["hi"]}).json()["reply"]
    path = f"/Support/1/answers/interrupt/{asked['__interrupt__'][0]['id']}"
    assert web.get("/Support?waiting_for=interrupt").json()["ids"] == ["1"]
    assert problem(post(web, path, "lots")) == (409, "CallFailed")
    assert post(web, path, 5).json() == {"reply": "refunded 5"}


@pytest.mark.parametrize("other", [B, Caller("a:1"), Caller("A"), Caller("~61")])
def test_another_caller_learns_nothing_by_any_route(web, client, harness, other):
    second, question = client(other), answers(web).rpartition("/")[2]
    assert post(web, "/Desk/1/calls/say", "mine").json() == {"reply": 1}
    absent = [each.content for each in every_route(second, "none", "none", question)]
    for ids in [("1", "1"), (ORDER.agent_id("a", "1"), DESK.agent_id("a", "1"))]:
        responses = every_route(second, *ids, question)
        assert [(r.status_code, r.content) for r in responses] == [(404, e) for e in absent]
    assert second.get("/order").json() == {"ids": [], "next": None}
    assert second.put("/Desk/1", json={}).status_code == 201
    post(second, "/Desk/1/calls/say", "theirs")
    assert [c.get("/Desk/1").json()["state"]["messages"] for c in (web, second)] == [
        ["mine"],
        ["theirs"],
    ]
    assert web.get("/Desk/").json()["ids"] == second.get("/Desk").json()["ids"] == ["1"]
    assert harness.hw.status(ORDER.agent_id("a", "1")) == "waiting"
    assert owner_of(DESK.agent_id(other.id, "x:y")) == other.id


def test_a_manager_reaches_the_agents_with_its_present_labels(client, harness):
    for user, team in ("a|1", "red"), ("b", "blue"):
        employee = client(Caller(user, labels={"team": team}))
        employee.put("/order/1", json={"name": "tea"})
        employee.put("/Desk/1", json={})
    manager = client(Caller("m", labels={"team": "red"}, all_agents=True))
    [red] = manager.get("/order?waiting_for=approval").json()["ids"]
    assert post(manager, answers(manager, f"/order/{red}"), NO).json()["reply"][2] == "a|1"
    blue = ORDER.agent_id("b", "1"), DESK.agent_id("b", "1")
    assert set(map(problem, every_route(manager, *blue, "q"))) == {(404, "AgentNotFound")}
    assert {manager.put(f"/Desk/{each}", json={}).status_code for each in (blue[1], "x")} == {403}
    harness.hw.set_labels(red, {"team": "blue"})
    assert manager.get(f"/order/{red}").status_code == 404


def test_a_trusted_caller_reaches_only_exposed_kinds(client, harness):
    service = client(Caller("s", all_agents=True))
    harness.start("other", kind=Support)
    harness.start("parent/child", kind=Desk)
    with harness.hw.agent("plain") as agent, agent.change() as state:
        state.messages.append("SECRET")
    for name in ("other", "plain", "parent%2Fchild"):
        assert {each.status_code for each in every_route(service, name, name, "q")} == {404}
    for name in ("other", "plain"):
        assert problem(service.put(f"/Desk/{name}", json={})) == (409, "AgentExists")
    assert service.put("/Desk/headwater.inbox:x", json={}).status_code == 422
    assert service.get("/Desk").json()["ids"] == []


def test_a_key_belongs_to_one_caller_and_topic(web, client):
    service = client(Caller("s", all_agents=True))
    calls = [(web, "1/calls/say"), (web, "1/calls/any"), (service, "web:Desk:a:1/calls/say")]
    assert [post(c, f"/Desk/{path}", "x").json()["reply"] for c, path in calls * 2] == [1, 2, 3] * 2


@pytest.mark.parametrize("verdict", [None, True, "a", {"id": "a"}])
def test_anything_but_a_caller_is_refused_before_validation(web, client, verdict):
    stranger = client(verdict)
    others = stranger.put("/order/2"), stranger.get("/order?limit=x"), stranger.get("/openapi.json")
    assert {each.status_code for each in (*every_route(stranger, 1, 1, "q"), *others)} == {401}
    assert stranger.get("/docs").status_code == 404


def test_authorize_sees_each_action_and_may_raise(client):
    async def authorize(request, action):
        seen.append(action)
        raise HTTPException(403, "no")

    seen = []
    responses = every_route(client(authorize=authorize), "1", "2", "q")
    assert set(map(problem, responses)) == {(403, "Forbidden")}
    assert seen[2:] == [
        WebAction("read", "order", "1"),
        WebAction("answer", "order", "1", "approval"),
        WebAction("cancel", "order", "1"),
        WebAction("send", "Desk", "2", "say"),
        WebAction("call", "Desk", "2", "say"),
    ]


def test_a_bug_in_authorize_gets_the_usual_body_unless_the_app_handles_it(harness, caplog):
    def authorize(*_):
        raise KeyError("SECRET")

    response = TestClient(app(lambda: harness.hw, [DESK], authorize=authorize)).get("/Desk/1")
    assert (response.status_code, response.json()["error"]) == (500, "AuthorizeFailed")
    assert "SECRET" not in response.text and "KeyError" in caplog.text
    api = app(lambda: harness.hw, [DESK], authorize=authorize)
    api.add_exception_handler(LookupError, lambda *_: Response(status_code=403))
    assert TestClient(api).get("/Desk/1").status_code == 403


Days = Annotated[list[date], BeforeValidator(list)]


@pytest.mark.parametrize(
    ("declared", "item"), [(list[Item], {}), (list[int], "1"), (Days, "today")]
)
def test_only_the_first_invalid_item_is_named(client, declared, item):
    web = client(kinds=[Exposed(Desk, task=None, topics={"any": declared})])
    response = post(web, "/Desk/1/messages/any", [item] * 101)
    detail = response.json()["detail"]
    assert response.status_code == 422
    assert detail.startswith("body[0]") and "body[1]" not in detail


def test_many_values_pass_a_before_validator_and_are_still_checked_strictly(client, harness):
    numbers = Annotated[list[int], BeforeValidator(list)]
    web = client(kinds=[Exposed(Desk, task=None, topics={"any": Days, "idle": numbers})])
    web.put("/Desk/1", headers=JSON)
    assert post(web, "/Desk/1/messages/any", ["2027-01-01"] * 200).status_code == 202
    assert post(web, "/Desk/1/messages/idle", ["1"] * 200).status_code == 422


def test_a_field_that_is_not_shown_is_not_converted(client, harness, monkeypatch):
    exposed = Exposed(Desk, task=None, topics={"say": str}, show=["data.stage"])
    web, converted, convert = client(kinds=[exposed]), [], json_patch.json_value
    web.put("/Desk/1", headers=JSON)
    post(web, "/Desk/1/messages/say", "bye")
    with harness.hw.agent(exposed.agent_id("a", "1")) as agent, agent.change() as state:
        state.data.update(stage="end", notes=["hidden"])
    monkeypatch.setattr(json_patch, "json_value", lambda v: converted.append(v) or convert(v))
    shown = {"data": {"stage": "end"}}
    assert web.get("/Desk/1").json()["state"] == shown
    assert events(web.get("/Desk/1/events?after=999"))[0][1]["patch"][0]["value"] == shown
    assert converted and "hidden" not in str(converted) and "bye" not in str(converted)


def test_a_bearer_needs_the_whole_token(client):
    web, token = client(authorize=bearer("t" * 16)), "t" * 16
    given = f"bearer {token}", f"Basic {token}", f"Bearer {token[1:]}", "Bearer é".encode(), ""
    statuses = [web.get("/order", headers={"Authorization": each}).status_code for each in given]
    assert statuses == [200, 401, 401, 401, 401]
    assert token not in repr(bearer(token))


def test_only_declared_topics_and_questions_are_reached(web, client, harness):
    narrow = client(kinds=[Exposed(order, answers={"approval": Verdict})])
    assert web.delete("/order/1").headers["allow"] == "GET, PUT"
    assert narrow.put("/order/2", json={}).status_code == 405
    assert client(kinds=[Exposed(Desk)]).put("/Desk/2", json={}).status_code == 405
    web.put("/order/2", json={"name": "gold"})
    assert post(narrow, answers(web, "/order/2"), YES).json() == {"reply": {"__interrupt__": []}}
    assert narrow.get("/order/2").json()["state"] == {}
    for path in ("messages/children", "messages/approval", "calls/audit", "answers/audit/q"):
        assert post(web, f"/order/2/{path}", YES).status_code == 404
    for path in ("/order/2/answers/approval/children", answers(web, "/order/2")):
        assert problem(post(web, path, YES)) == (409, "QuestionClosed")
    assert harness.hw.inbox(ORDER.agent_id("a", "2")) == []
    assert web.get("/order/2").json()["status"] == "waiting"


def test_an_answer_is_repeatable_also_across_a_restore(web, harness):
    path, asking = answers(web), web.get("/order/1").json()["version"]
    for given, other in (YES, NO), (YES, NO), (NO, YES), (YES, NO):
        for _ in range(2):
            assert post(web, path, given).json()["reply"][0] is given["approved"]
        assert web.get("/order/1").json()["status"] == "done"
        assert problem(post(web, path, other)) == (409, "QuestionClosed")
        harness.hw.restore(ORDER.agent_id("a", "1"), asking)
        harness.start(ORDER.agent_id("a", "1"), kind=order)


def test_a_repeated_start_does_not_resume_a_stopped_agent(web, harness):
    harness.stop(DESK.agent_id("a", "1"))
    again = web.put("/Desk/1", json={})
    assert (again.status_code, again.json()) == (200, {"id": "1", "created": False})
    assert web.get("/Desk/1").json()["status"] == "stopped"
    assert post(web, "/Desk/1/calls/say?wait=1", "x").status_code == 202
    harness.start(DESK.agent_id("a", "1"), kind=Desk)
    assert post(web, "/Desk/1/calls/say", "x").json() == {"reply": 1}


def test_a_finished_agent_takes_only_repetitions(web):
    first, again = (post(web, "/Desk/1/messages/say", "bye") for _ in range(2))
    assert (first.status_code, again.status_code, again.json()) == (202, 202, first.json())
    assert problem(post(web, "/Desk/1/messages/say", "x", "new")) == (409, "AgentFinished")
    assert problem(post(web, "/Desk/1/calls/say", "x", "new")) == (409, "CallFailed")
    assert problem(post(web, "/Desk/1/cancel", {})) == (409, "AgentFinished")


@pytest.mark.parametrize("reasons", [False, True])
@pytest.mark.parametrize("status", ["failed", "paused", "cancelled"])
def test_reasons_are_sent_only_on_request(web, client, harness, status, reasons):
    web = client(kinds=[Exposed(Desk, topics={"say": str}, reasons=reasons)])
    refused = post(web, "/Desk/1/calls/say", "refuse", "first")
    for _ in range(2):
        if status == "cancelled":
            assert post(web, "/Desk/1/cancel", {"reason": "SECRET"}).status_code == 202
        else:
            post(web, "/Desk/1/messages/say", "fail" if status == "failed" else "raise")
    result, stream = web.get("/Desk/1/result"), web.get("/Desk/1/events")
    assert result.json()["status"] == status
    assert events(stream)[-1] == ("end", result.json())
    late = post(web, "/Desk/1/calls/say", "x", "late")
    assert {"SECRET" in each.text for each in (refused, result, stream, late)} == {reasons}


def test_a_stream_has_only_shown_fields_and_resumes_anywhere(web):
    assert "SECRET" not in web.get("/order/1").text
    post(web, answers(web), YES)
    whole = web.get("/order/1/events?after=0")
    assert "SECRET" not in whole.text
    found = events(whole)
    assert len(found) >= 4
    for number, (version, _) in enumerate(found[:-1], 1):
        resumed = web.get("/order/1/events?after=0", headers={"Last-Event-ID": version})
        assert events(resumed) == found[number:]
    reset = [{"op": "replace", "path": "", "value": {"data": {"stage": "asking"}}}]
    for query in ("", "?after=999"):
        (_, first), _ = events(web.get(f"/order/1/events{query}"))
        assert (first["reset"], first["patch"]) == (True, reset)


def test_a_browser_that_resumes_in_an_outage_is_asked_to_reconnect():
    def absent():
        raise headwater.Unavailable("SECRET")

    web, browser = (
        TestClient(app(absent, [DESK], authorize=lambda *_: A)),
        {"Accept": "text/event-stream"},
    )
    first = web.get("/Desk/1/events", headers=browser)
    assert (first.status_code, "SECRET" in first.text) == (503, False)
    again = web.get("/Desk/1/events", headers=browser | {"Last-Event-ID": "1"})
    assert (again.status_code, again.text) == (200, ": Unavailable\nretry: 2000\n\n")


def test_a_list_has_pages_and_filters(web, client):
    for name in ("2", "3", "é x", "4"):
        web.put(f"/Desk/{name}", json={})
    client(B).put("/Desk/0", json={})
    post(web, "/Desk/3/messages/say", "bye")
    assert web.get("/Desk?limit=3").json() == {"ids": ["1", "2", "3"], "next": "3"}
    assert web.get("/Desk?limit=2&after=3").json() == {"ids": ["4", "é x"], "next": None}
    assert web.get("/Desk?status=done&status=failed").json()["ids"] == ["3"]
    assert web.get("/Desk?waiting_for=say&after=1&limit=2").json()["ids"] == ["2", "4"]


def test_a_body_is_plain_json_unless_the_kind_names_its_class(web, harness):
    tag = {"$object": "os:system", "fields": {}}
    post(web, "/Desk/1/messages/note", {"text": "hi", "admin": True})
    post(web, "/Desk/1/messages/any", tag)
    assert harness.state(DESK.agent_id("a", "1")).messages == [{"text": "hi"}, tag]
    assert harness.state(ORDER.agent_id("a", "1")).task == Item(name="tea", price="9.90")


KEYED = JSON | {"Idempotency-Key": "k"}
BAD = [
    ("PUT /order/2", '{"name": 1}', JSON, 422, "body.name"),
    ("PUT /order/2", '{"name": "x", "weight": NaN}', JSON, 422, "body"),
    ("PUT /order/2", '{"name": "x", "weight": 1e999}', JSON, 422, "body"),
    ("PUT /order/2", '{"name": "\\ud800"}', JSON, 422, "body"),
    ("PUT /order/2", b'{"name": "\xff"}', JSON, 422, "body"),
    ("PUT /order/2", "", JSON, 422, "body"),
    ("PUT /order/2", '{"name": "x"}', {"Content-Type": "text/plain"}, 415, "header.Content-Type"),
    ("PUT /Desk/2", '{"task": 1}', JSON, 422, "body.task"),
    ("PUT /Desk/a%00", "{}", JSON, 422, "path.id"),
    ("PUT /Desk/" + "é" * 300, "{}", JSON, 422, "path.id"),
    ("POST /Desk/1/cancel", "", {}, 415, "header.Content-Type"),
    ("POST /Desk/1/messages/say", '"x"', JSON, 422, "header.Idempotency-Key"),
    ("POST /Desk/1/messages/idle", '"1"', KEYED, 422, "body"),
    ("POST /Desk/1/messages/any", "[" * 150 + "]" * 150, KEYED, 422, "body"),
    ("POST /Desk/1/messages/any", "[" * 100_000, KEYED, 422, "body"),
    ("POST /Desk/1/messages/any", "9" * 5000, KEYED, 422, "body"),
    ("POST /Desk/1/messages/say", '"x"', KEYED | {"Content-Length": "2000000"}, 413, "body"),
    ("POST /Desk/1/messages/say", [b" " * 600_000] * 2, KEYED, 413, "body"),
    ("POST /Desk/1/messages/any", str([0.1] * 150_000), KEYED, 413, "body"),
    ("POST /Desk/1/calls/say?wait=31", '"x"', KEYED, 422, "query.wait"),
    ("POST /Desk/1/calls/say?wait=nan", '"x"', KEYED, 422, "query.wait"),
    ("GET /Desk?limit=1001", None, {}, 422, "query.limit"),
    ("GET /Desk?status=asleep", None, {}, 422, "query.status"),
    ("GET /Desk?waiting_for=children", None, {}, 422, "query.waiting_for"),
    ("GET /Desk/1/events", None, {"Last-Event-ID": "-1"}, 422, "header.Last-Event-ID"),
]


def test_bad_input_names_its_field_and_stores_nothing(web, harness):
    def stored():
        hw = harness.hw
        return {name: (hw.get(name).version, hw.inbox(name)) for name in hw.agents()}

    before = stored()
    for number, (route, body, headers, status, field) in enumerate(BAD):
        response = web.request(*route.split(), content=body, headers=headers)
        assert response.status_code == status, (number, response.text)
        assert response.json()["detail"].startswith(field), number
    assert stored() == before


def test_each_depth_of_a_task_is_stored_or_refused(client):
    web = client(kinds=[Exposed(Desk, task=Any, topics={"idle": Any})])
    web.put("/Desk/0", json=1)
    for route, stored in ("PUT /Desk/{}", 201), ("POST /Desk/0/messages/idle", 202):
        statuses = {
            web.request(
                *route.format(n).split(), content="[" * n + "]" * n, headers=KEYED
            ).status_code
            for n in range(MAX_DEPTH - 6, MAX_DEPTH + 3)
        }
        assert statuses == {stored, 422}


def test_open_requests_are_limited_for_each_caller_and_worker(harness):
    async def main():
        async def slow_body():
            await reading.put(None)
            await release.wait()
            yield b"{}"

        reading, release, held, refused = asyncio.Queue(), asyncio.Event(), [], []
        async with httpx.AsyncClient(transport=transport, base_url="http://testserver") as web:
            for user, other in ("a", "a"), ("b", "c"):
                put = web.put(f"/Desk/1?user={user}", content=slow_body(), headers=JSON)
                held.append(asyncio.create_task(put))
                await reading.get()
                refused.append(await web.get(f"/Desk?user={other}"))
            release.set()
            return [*refused, *await asyncio.gather(*held), await web.get("/Desk?user=a")]

    def authorize(request, _):
        return Caller(request.query_params["user"])

    limits = WebLimits(requests=2, per_caller=1)
    transport = httpx.ASGITransport(
        app(lambda: harness.hw, [DESK], authorize=authorize, limits=limits)
    )
    found = [(each.status_code, "retry-after" in each.headers) for each in asyncio.run(main())]
    assert found == [(429, True), (503, True), (201, False), (201, False), (200, False)]


def test_the_document_has_each_declared_type(web):
    document = web.get("/openapi.json").json()
    body = document["paths"]["/order/{id}/answers/approval/{question}"]["post"]["requestBody"]
    name = body["content"]["application/json"]["schema"]["$ref"].rpartition("/")[2]
    assert document["components"]["schemas"][name]["required"] == ["approved"]
    assert document["servers"] == [{"url": "/in"}]


class Amount(BaseModel):
    cents: Annotated[int, AfterValidator(lambda euros: euros * 100)]
    day: Annotated[date, BeforeValidator(str.strip)]


def test_an_answer_is_converted_once_and_new_code_may_take_a_refused_one():
    @headwater.function
    def ask(ctx, url):
        return [url, ctx.ask("amount", key="amount", answer_type=expected[-1]).cents]

    expected, body = [int], {"cents": 5, "day": " 2030-01-02"}
    kinds = [Exposed(ask, task=HttpUrl, answers={"amount": Amount}, show="data")]
    api = app(lambda: harness.hw, kinds, authorize=lambda *_: A)
    with Harness(ask) as harness, TestClient(api) as web:
        web.put("/ask/1", json="https://example.com/")
        path = answers(web, "/ask/1").replace("approval", "amount")
        assert {post(web, path, body | e).status_code for e in ({"x": 1}, {"cents": "5"})} == {422}
        assert {problem(post(web, path, body)) for _ in range(2)} == {(409, "CallFailed")}
        expected.append(Amount)
        for _ in range(2):
            assert post(web, path, body).json() == {"reply": ["https://example.com/", 500]}


def test_readers_get_upgraded_states(web, client, harness):
    class Newer(Desk):
        kind, migrations = "Desk", Migrations()

    @Newer.migrations.upgrade(from_version=1)
    def greet(state):
        state.messages.insert(0, "hello")

    def patches(after):
        return [
            data["patch"] for _, data in events(newer.get(f"/Desk/1/events?after={after}"))[:-1]
        ]

    post(web, "/Desk/1/messages/say", "bye")
    newer = client(kinds=[Exposed(Newer, show=["messages"])])
    seen = newer.get("/Desk/1").json()
    assert seen["state"] == {"messages": ["hello", "bye"]}
    reset = [{"op": "replace", "path": "", "value": seen["state"]}]
    assert patches(0) == patches(1) == [reset]
    use_migrations(harness.hw, {"Desk": Newer.migrations})
    with harness.hw.agent(DESK.agent_id("a", "1")) as agent:
        assert agent.version > seen["version"]
    assert patches(seen["version"]) == [reset]


def test_a_list_does_not_search_the_ids_of_later_callers():
    def term(parity, start, count):
        starts.append(start)
        return [key for n in range(parity, 9000, 2) if (key := b"b:%04d" % n) >= start][:count]

    starts = []
    assert list(_common([partial(term, 0), partial(term, 1)], b"a:", "a:")) == []
    assert starts == [b"a:", b"a:"]


class Renamed(Desk):
    former_kinds = ("Desk",)


def test_a_renamed_kind_keeps_its_agents(web, client):
    renamed = client(kinds=[Exposed(Renamed, task=None, name="Desk")])
    assert renamed.get("/Desk").json()["ids"] == ["1"]
    assert renamed.put("/Desk/1", json={}).status_code == 200


@pytest.mark.parametrize(
    ("declare", "text"),
    [
        (lambda: Exposed(Desk, topics={"children": str}), "Headwater uses"),
        (lambda: Exposed(Desk, topics={"": str}), "URL"),
        (lambda: Exposed(Desk, topics=["say"]), "map each topic"),
        (lambda: Exposed(Desk, topics={"a": str}, answers={"a": str}), "remove it from topics"),
        (lambda: Exposed(Desk, show=["tool_contexts"]), "show cannot"),
        (lambda: Exposed(Desk, show=["messages.0"]), "shown whole"),
        (lambda: Exposed(Desk, reasons="no"), "True or False"),
        (lambda: Exposed(Renamed), "name="),
        (lambda: Exposed(refund), "@headwater.function"),
        (lambda: Exposed(Support, topics={"user": str}), "input"),
        (lambda: Exposed(Desk, answers={"a": str}), "use topics"),
        (lambda: Exposed(Support, answers={"a": str}), "interrupt"),
        (lambda: Exposed(type("Open", (HostedGraph,), {})), "define result"),
        (lambda: Caller(None), "a caller's id"),
        (lambda: Caller(""), "a caller's id"),
        (lambda: Caller("a", labels={"team": None}), "team"),
        (lambda: Caller("a", all_agents="no"), "True or False"),
        (lambda: bearer(" " * 20), "16"),
        (lambda: WebLimits(streams=0), "streams"),
        (lambda: app(print, [Desk], authorize=print), "declarations"),
        (lambda: app(print, [DESK, DESK], authorize=print), "twice"),
        (lambda: app(print, [DESK], authorize=None), "authorize"),
        (lambda: app(print, [Exposed(Desk, task=Harness)], authorize=print), "type of a body"),
        (lambda: app(print, [Exposed(Desk, task=SecretStr)], authorize=print), "secret"),
    ],
)
def test_a_wrong_declaration_is_refused(declare, text):
    with pytest.raises(ConfigError, match=text):
        declare()


def test_declarations_need_no_extra():
    code = "import sys, headwater.web; sys.exit(bool({'fastapi', 'pydantic'} & set(sys.modules)))"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def test_a_request_gets_its_whole_time_after_the_queue(harness, web, monkeypatch):
    """One place, reads of 60 s, and 100 s for each request. The loop's clock skips that time."""

    async def read_slowly(call):
        await asyncio.sleep(60)
        return call()

    async def authorize(*_):
        return A

    async def burst():
        clock_s = 0
        monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: clock_s)
        api = app(lambda: harness.hw, [DESK], authorize=authorize, limits=WebLimits(timeout="100s"))
        async with httpx.AsyncClient(transport=httpx.ASGITransport(api)) as http:
            reads = asyncio.gather(*(http.get("http://own/Desk/1") for _ in range(3)))
            while not reads.done():
                clock_s += 0.1
                await asyncio.sleep(0)
        return [each.status_code for each in reads.result()]

    monkeypatch.setattr("headwater.web.agents._AT_ONCE", 1)
    monkeypatch.setattr("headwater.web.agents.in_thread", read_slowly)
    assert sorted(asyncio.run(burst())) == [200, 200, 503]


def test_a_request_that_waits_for_its_agent_holds_up_no_other(web, monkeypatch, harness):
    async def wait_for_ever(*_, **__):
        is_waiting.set()
        await asyncio.Future()

    async def read_meanwhile(method, path):
        api = app(lambda: harness.hw, [DESK], authorize=lambda *_: A)
        async with httpx.AsyncClient(transport=httpx.ASGITransport(api)) as http:
            url, key = "http://own/Desk/1", {"Idempotency-Key": "k"}
            waiting = asyncio.create_task(http.request(method, url + path, json=1, headers=key))
            await asyncio.wait_for(is_waiting.wait(), 30)
            assert (await http.get(url)).status_code == 200
            assert waiting.cancel()

    monkeypatch.setattr("headwater.web.agents._AT_ONCE", 1)
    monkeypatch.setattr("headwater.testing.client._SteppedCall.wait_async", wait_for_ever)
    monkeypatch.setattr(headwater.AsyncClient, "result", wait_for_ever)
    for request in ("POST", "/calls/idle"), ("GET", "/result"):
        is_waiting = asyncio.Event()
        asyncio.run(read_meanwhile(*request))
