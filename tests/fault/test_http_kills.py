"""A call or an AG-UI run whose node is killed in mid-answer, and then its worker."""

from concurrent.futures import ThreadPoolExecutor

import httpx
import psutil
import pytest

from tests.support.ag_ui import CashierChat, ag_ui_tabs
from tests.support.clusters import fresh_config
from tests.support.http_site import (
    ONE_PAYMENT,
    PATIENCE_S,
    DeskClient,
    PatchedPage,
    repeated,
    site,
    start_node,
)
from tests.support.processes import programs

pytestmark = [pytest.mark.kafka, pytest.mark.fault]


def worker_of(client):
    """The process at the other end of the client's one connection."""
    return psutil.Process(client.get(f"{client.origin}/pid").json())


def test_a_client_gets_one_answer_for_one_payment(headwater_kafka, tmp_path):
    config, page = fresh_config(headwater_kafka, partitions=1, lease="4s"), PatchedPage()
    with ThreadPoolExecutor(1) as pool, programs(config, tmp_path) as run:
        node = start_node(run, "first")
        services = ["services", "detector", "strategies"]
        run.start("services", "headwater", services, XDG_DATA_HOME=str(tmp_path))
        with site(run, workers=2) as web, DeskClient(web.server, web.origin) as caller:
            assert web.start("chat").status_code == 201
            victim = worker_of(web)
            others = set(web.process.children()) - {victim}
            for each in others:  # so that the same worker accepts the second connection
                each.suspend()
            assert worker_of(caller) == victim
            for each in others:
                each.resume()

            call = pool.submit(caller.reply, "chat/calls/pay", 120)
            with web.stream("GET", "chat/events") as stream:
                (tmp_path / "It").touch()
                page.read_until(lines := stream.iter_lines(), "'It'")
                node.kill()
                page.marks.clear()
                (tmp_path / "is").touch()
                start_node(run, "second")
                page.read_until(lines, "'It is'")
                victim.kill()
                with pytest.raises(httpx.TransportError):
                    list(lines)
            assert isinstance(call.exception(PATIENCE_S), httpx.TransportError)

            repeated(lambda: caller.write("chat/calls/pay", 120, wait=0), 202)
            (tmp_path / "paid").touch()
            assert caller.reply("chat/calls/pay", 120) == "It is paid"
            caller.reply("chat/calls/close", "bye")
            with web.stream("GET", "chat/events", headers={"Last-Event-ID": page.last_id}) as rest:
                page.read_until(rest.iter_lines(), "bye")
            assert page.state == web.state("chat")
    assert page.state["messages"] == ["It is paid", "bye"]
    assert page.marks.keys() == {"restarted"}
    assert (tmp_path / "payments").read_text() == "120\n"


@pytest.mark.long
def test_an_ag_ui_client_gets_one_answer_for_one_payment(headwater_kafka, tmp_path):
    config = fresh_config(headwater_kafka, partitions=1, lease="4s")
    with ag_ui_tabs() as open_tab, programs(config, tmp_path) as run:
        node = start_node(run, "first", graph=True)
        services = ["services", "detector", "strategies"]
        run.start("services", "headwater", services, XDG_DATA_HOME=str(tmp_path))
        with site(run, workers=2, graph=True) as web:
            chats = [CashierChat(kind, run, web, open_tab) for kind in web.chats]
            last_words = [chat.hold("paid") for chat in chats]
            node.await_logged(" started at ")
            others = set(web.process.children()) - {victim := worker_of(web)}
            for each in others:  # so that the victim accepts all connections
                each.suspend()
            tabs = [chat.tab().say(chat.pay).answer(payload=True) for chat in chats]
            for tab in tabs:
                tab.await_draft("It is")
            for each in others:
                each.resume()

            node.kill()
            second_words = [chat.hold("is") for chat in chats]
            start_node(run, "second", graph=True)
            for chat, tab in zip(chats, tabs, strict=True):
                tab.await_draft("It")
                assert tab.texts() == [*chat.paid[:3], "It"]

            victim.kill()
            assert all(tab.thrown() for tab in tabs)
            for tab, release in zip(tabs, second_words, strict=True):
                release()
                tab.repeat().await_draft("It is")
            for chat, tab, release in zip(chats, tabs, last_words, strict=True):
                release()
                assert (tab.outcome(), tab.texts()) == ("success", chat.paid)
                chat.check_next_turn(tab)
                assert chat.payments() == ONE_PAYMENT
