"""The HTTP routes of workers with the Kafka roles caller and reader."""

import pytest

from headwater.kafka.topics.acls import ROLES
from tests.support.company import company_with
from tests.support.http_site import site, start_node
from tests.support.processes import programs

pytestmark = [pytest.mark.kafka, pytest.mark.long]


def test_a_caller_serves_every_route_and_a_reader_accepts_no_write(tmp_path):
    with (
        company_with(ROLES) as company,
        programs(company.config("node", lease="30s"), tmp_path) as run,
    ):
        company.carry_out_plan()
        start_node(run, graph=True, **company.credentials("node"))
        run.compactor(**company.credentials("compactor"))
        with site(run, graph=True, env=company.credentials("caller")) as caller:
            routes = caller.all_routes("a", wait_s=30) | caller.chat_routes()
            with site(run, graph=True, env=company.credentials("reader")) as reader:
                assert reader.state("a-cancel")["messages"] == ["first"]
                for kind in reader.chats:
                    *_, attached = reader.chat_events(kind, "resume")
                    assert attached["outcome"]["type"] == "interrupt"
                for refused in (
                    *(reader.chat(kind, "resume", "Say refused") for kind in reader.chats),
                    *(reader.stop_turn(kind, "resume") for kind in reader.chats),
                    reader.write("a-cancel/cancel", {}),
                    reader.write("a-send/messages/note", "refused"),
                    reader.write("a-call/calls/note", "refused", wait=0),
                    reader.start("a-start"),
                ):
                    found = refused.status_code, refused.json().get("error")
                    assert found == (500, "AuthenticationFailed"), refused.url
            assert caller.reply("a-cancel/calls/note", "still running") == "still running"
            for verb, (request, *statuses) in [*routes.items()] * 2:
                assert request().status_code in statuses, (verb, caller.server.tail())
            caller.check_one_effect("a")
            caller.check_one_turn(tmp_path)
