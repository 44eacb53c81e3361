"""``ctx.produce`` on a real broker."""

import asyncio

import pytest

import headwater
from headwater.encryption import new_key
from headwater.producer.transactions import transaction
from tests.support.clusters import fresh_config
from tests.support.outputs import OutputTopic
from tests.support.processes import eventually
from tests.support.suppliers import as_plain

pytestmark = pytest.mark.kafka


@pytest.fixture
def config(headwater_kafka, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    return fresh_config(headwater_kafka, profile="default", partitions=1, lease=30)


def job_for(topic, function=headwater.function):
    @function
    async def job(ctx, _):
        for number in range(3):
            await ctx.produce(topic, str(number), headers={"by": "job"})
        return "sent"

    return job


@pytest.mark.parametrize("function", [headwater.function, as_plain])
def test_a_missing_topic_is_retried_without_a_transaction(config, function, monkeypatch, caplog):
    begun, begin = [], transaction.TransactionalWriter.begin
    monkeypatch.setattr(
        transaction.TransactionalWriter, "begin", lambda self: begun.append(1) or begin(self)
    )
    advice = f"Check that its output topics exist: {config.topic('out')}"
    with headwater.host(job := job_for(config.topic("out"), function), config=config) as hw:
        hw.start("j", kind=job)
        eventually(lambda: caplog.text.count("its step failed") >= 4, 90, "a fourth attempt")
        assert (advice in caplog.text, begun) == (True, [])
        with OutputTopic(config, "out") as out:
            assert hw.result("j", timeout=90) == "sent"
            eventually(lambda: len(out.read()) >= 3, 60, "the records arrive")
            assert out.by_key(0.5) == {"j": [b"0", b"1", b"2"]}
            assert out.records[0].headers() == [("by", b"job")]


@pytest.mark.parametrize("is_committed", [False, True])
def test_a_commit_in_doubt_is_settled_by_the_next_claim(config, monkeypatch, is_committed):
    commit, faults = transaction.TransactionalWriter.commit, [1]
    end = transaction.TransactionWriters.end

    def failing_commit(writer):
        if is_committed or not faults:
            commit(writer)
        if faults:
            raise headwater.Unavailable("no answer")

    def failing_end(writers, name):
        if faults:
            faults.clear()
            raise headwater.Unavailable("no answer")
        end(writers, name)

    monkeypatch.setattr(transaction.TransactionalWriter, "commit", failing_commit)
    monkeypatch.setattr(transaction.TransactionWriters, "end", failing_end)
    with OutputTopic(config, "out") as out:
        with headwater.host(job := job_for(out.name), config=config) as hw:
            hw.start("j", kind=job)
            assert hw.result("j", timeout=90) == "sent"
        eventually(lambda: len(out.read()) >= 3, 60, "the records arrive")
        assert (out.by_key(0.5), faults) == ({"j": [b"0", b"1", b"2"]}, [])


def test_parallel_records_keep_their_order(config):
    values = [b"%d" % number for number in range(10)]

    @headwater.function
    async def job(ctx):
        await asyncio.gather(*(ctx.produce(out.name, each) for each in values))

    with OutputTopic(config, "out") as out, headwater.host(job, config=config) as hw:
        hw.start("j", kind=job)
        eventually(lambda: len(out.read()) >= len(values), 90, "the records arrive")
        assert out.by_key() == {"j": values}


def test_encryption_leaves_the_records_readable(headwater_kafka, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    config = fresh_config(headwater_kafka, partitions=1, lease=30, encryption_key=new_key())
    with OutputTopic(config, "out") as out:
        with headwater.host(job := job_for(out.name), config=config) as hw:
            hw.start("j", kind=job)
            eventually(lambda: len(out.read()) >= 3, 90, "the records arrive")
        assert out.by_key() == {"j": [b"0", b"1", b"2"]}
