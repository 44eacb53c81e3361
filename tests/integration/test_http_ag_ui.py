"""npm's AG-UI client against uvicorn, with a function and with a hosted graph."""

import json
import signal

import pytest

import headwater
from headwater.local.ports import choose_nodes
from tests.support.ag_ui import CashierChat, ag_ui_tabs
from tests.support.clusters import fresh_config
from tests.support.http_app import OTHER_TOKEN, TOKEN
from tests.support.http_chat import PROMPT
from tests.support.http_site import ONE_PAYMENT, PATIENCE_S, repeated, site, start_node
from tests.support.processes import eventually, programs

pytestmark = pytest.mark.kafka


@pytest.fixture(scope="module")
def open_tab():
    with ag_ui_tabs() as opening:
        yield opening


@pytest.fixture(scope="module")
def run(open_tab, headwater_kafka, tmp_path_factory):
    config = fresh_config(headwater_kafka, partitions=1, lease="30s")
    with programs(config, tmp_path_factory.mktemp("ag-ui")) as run:
        start_node(run, graph=True)
        yield run


@pytest.fixture(scope="module")
def web(run):
    with site(run, graph=True) as client:
        yield client


@pytest.fixture(params=["function", "graph"])
def chat(request, run, web, open_tab):
    return CashierChat(request.param, run, web, open_tab)


def test_tokens_a_tool_call_and_its_approval(chat):
    tab, releases = chat.tab(), [chat.hold("is"), chat.hold("paid")]
    question = tab.say(chat.pay).question()
    assert (question["message"], question["responseSchema"]["type"]) == (f"{chat.pay}?", "boolean")
    assert (tab.texts(), chat.payments()) == (chat.paid[:2], [])
    [call] = tab.messages[1]["toolCalls"]
    assert json.loads(call["function"]["arguments"]) == {"invoice": chat.name}
    assert tab.values("TOOL_CALL_START", "toolCallName") == ["pay"]
    assert PROMPT not in str(tab.events)

    tab.answer(payload=True)
    for draft, release in zip(("It", "It is"), releases, strict=True):
        tab.await_draft(draft)
        assert tab.texts() == [*chat.paid[:3], draft]
        release()
    assert (tab.outcome(), tab.texts(), chat.payments()) == ("success", chat.paid, ONE_PAYMENT)
    assert tab.values("TEXT_MESSAGE_CONTENT", "delta")[:2] == ["It", " is"]
    assert tab.values("TOOL_CALL_RESULT", "toolCallId") == [call["id"]]
    assert (tab.repeat().outcome(), tab.texts()) == ("success", chat.paid)
    assert chat.payments() == ONE_PAYMENT


@pytest.mark.long
def test_a_run_reports_an_agent_that_needs_an_operator(chat, run):
    tab = chat.tab()
    assert tab.say(chat.say).outcome() == "success"
    with headwater.connect(run.config) as hw:
        kind = "cashier" if chat.kind == "function" else "CashierGraph"
        [name] = [each for each in hw.agents(kind=kind) if each.endswith(chat.name)]
        hw.stop(name)
        tab.say("Say more").thrown()
        assert tab.values("RUN_ERROR", "code") == ["Waiting"]
        hw.start(name, kind=kind)
    assert (tab.repeat().outcome(), tab.texts()[2:]) == ("success", ["Say more", "It is said"])


def test_messages_keep_their_order_and_ids_over_turns_with_equal_texts(chat):
    tab, earlier = chat.tab(), []
    for is_approved in (False, True):
        assert tab.say(chat.say).outcome() == "success"
        earlier.append(tab.messages)
        tab.say(chat.pay).question()
        earlier.append(tab.messages)
        assert tab.answer(payload=is_approved).outcome() == "success"
    said, declined = [chat.say, "It is said"], [*chat.paid[:2], "declined", "It is declined"]
    assert (tab.texts(), chat.payments()) == (said + declined + said + chat.paid, ONE_PAYMENT)
    assert [each["id"] for each in tab.messages if each["role"] == "user"] == tab.sent_ids
    assert earlier == [tab.messages[: len(each)] for each in earlier]
    chat.check_next_turn(tab)


def test_a_reload_at_a_question_and_in_mid_answer(chat):
    first, release = chat.tab(), chat.hold("paid")
    question = first.say(chat.pay).question()
    second = chat.tab().run()
    assert (second.question(), second.messages) == (question, first.messages)
    second.answer(payload=True).await_draft("It is")
    second.disconnect()
    first.answer(payload=False).await_draft("It is")
    (third := chat.tab().run()).await_draft("It is")
    assert third.texts() == [*chat.paid[:3], "It is"]
    release()
    assert (third.outcome(), third.texts(), chat.payments()) == ("success", chat.paid, ONE_PAYMENT)
    assert (first.unused_answers(), first.texts()) == ([question["id"]], chat.paid)
    chat.check_next_turn(first)


def test_a_stop_in_mid_answer_interrupts_the_model(chat):
    chat.hold("said")
    (tab := chat.tab().say(chat.say)).await_draft("It is")
    (watcher := chat.tab().run()).await_draft("It is")
    assert chat.stop() == 202
    for each in (tab, watcher):
        assert (each.outcome(), each.texts()) == ("cancelled", [chat.say])
    assert (tab.repeat().outcome(), tab.texts()) == ("cancelled", [chat.say])
    chat.check_next_turn(tab)


def test_a_stop_in_mid_payment_lets_it_finish(chat):
    release, _ = chat.hold("payment"), chat.hold("It")
    tab = chat.tab().say(chat.pay).answer(payload=True)
    eventually(chat.payments, PATIENCE_S, "the payment has begun")
    assert chat.stop() == 202
    assert (tab.error, chat.payments()) == (None, ["begun"])
    release()
    assert (tab.outcome(), tab.texts()) == ("cancelled", chat.paid[:3])
    chat.check_next_turn(tab)
    assert chat.payments() == ONE_PAYMENT


def test_an_approval_after_a_stop_is_not_used(chat):
    question = (tab := chat.tab().say(chat.pay)).question()
    (late := chat.tab().run()).question()
    assert tab.answer("cancelled").outcome() == "cancelled"
    assert late.answer(payload=True).unused_answers() == [question["id"]]
    chat.check_next_turn(late)
    assert not chat.payments()


def test_the_guides_subclass_approves_and_stops(chat):
    chat.tab().say(chat.pay).question()
    tab = chat.tab(client="HeadwaterAgent").run()
    assert (tab.answer(payload=True).outcome(), tab.texts()) == ("success", chat.paid)
    assert len(tab.values("MESSAGES_SNAPSHOT", "messages")) == 1
    chat.hold("said")
    tab.say(chat.say).await_draft("It is")
    assert (tab.call("abortRun").outcome(), tab.texts()) == ("cancelled", [*chat.paid, chat.say])
    chat.check_next_turn(tab)


def test_a_second_user_with_the_same_thread_id_has_another_chat(chat):
    owner, other = chat.tab(), chat.tab(OTHER_TOKEN)
    approval = {"interruptId": owner.say(chat.pay).question()["id"], "status": "resolved"}
    resume = [approval | {"payload": True}]
    assert (other.run().outcome(), other.messages) == ("success", [])
    assert "HTTP 404" in other.run(resume=resume).thrown()
    assert chat.stop(OTHER_TOKEN) == 404

    other.run(message={"id": owner.sent_ids[0], "role": "user", "content": "Say mine"})
    assert (other.outcome(), other.texts()) == ("success", ["Say mine", "It is said"])
    assert other.run(resume=resume).unused_answers() == [approval["interruptId"]]
    assert (chat.stop(OTHER_TOKEN), chat.stop("wrong"), chat.payments()) == (202, 401, [])
    assert "HTTP 401" in chat.tab("wrong").run().thrown()
    assert (owner.answer(payload=True).outcome(), owner.texts()) == ("success", chat.paid)


def check_shutdown(server, url, chats):
    """The client would take a stream that merely ends for a success."""
    tabs = []
    for chat in chats:
        chat.url = url
        chat.hold("said")
        tabs.append(chat.tab().say(chat.say))
        tabs[-1].await_draft("It is")
    server.send_signal(signal.SIGTERM)
    for tab in tabs:
        assert (tab.thrown(), tab.values("RUN_ERROR", "code")) == ("", ["Reconnect"])
    server.wait()
    assert "ERROR" not in server.log.read_text(), server.tail()


@pytest.mark.parametrize("graph", [False, pytest.param(True, marks=pytest.mark.long)])
def test_sigterm_of_uvicorn_gives_a_run_error(run, open_tab, graph):
    with site(run, graph=graph) as web:
        chats = [CashierChat(kind, run, web, open_tab) for kind in web.chats]
        check_shutdown(web.server, f"{web.origin}/agents", chats)


@pytest.mark.long
def test_sigterm_of_headwater_web_gives_a_run_error(run, web, open_tab):
    address = f"127.0.0.1:{choose_nodes(1)[0].port}"
    words = ["web", "tests.support.http_chat", "tests.support.http_graph", "--listen", address]
    server = run.start("web", "headwater", words, HEADWATER_WEB_TOKEN=TOKEN)
    server.await_logged(url := f"http://{address}")
    repeated(lambda: web.get(f"{url}/function/none"), 404)
    check_shutdown(server, url, [CashierChat(kind, run, web, open_tab) for kind in web.chats])
    server.await_status(0)
