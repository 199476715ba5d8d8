"""Programs of release 0.5 get that release's results: by default, or with a name in `POSTHORN_LEGACY`."""

import asyncio

import httpx
import pytest

from posthorn_backend import AsyncClient, Audience, Handler, Publish, group, user
from posthorn_backend.policy import Failure, outcome_of
from posthorn_backend.testing import Cluster


@pytest.fixture(scope="module")
def cluster(api_file):
    with Cluster(api_file, api="news") as cluster:
        yield cluster


def test_a_call_that_is_awaited_later_counts_and_reads_its_data_then(cluster):
    board = group("map-deferred")

    async def change():
        async with AsyncClient(cluster.nodes, api="news", stage="prod") as broker:
            state = {}
            removal = broker.remove_value(board, "typing")
            saving = broker.set_value(board, "state", state)
            delayed = broker.publish_batch([Publish(board, "older", key="last")])
            await broker.set_value(board, "typing", "ann")
            state["moves"] = 1
            await removal
            await saving
            await asyncio.gather(delayed, broker.set_value(board, "last", "newer"))

    asyncio.run(change())
    assert cluster.broker.values(board) == {"state": {"moves": 1}, "last": "newer"}


def test_none_is_no_key_and_no_list_of_exceptions(cluster):
    ann = cluster.connect("ann")
    cluster.broker.publish_batch([Publish(Audience("userId", "ann", None), "hello", key=None)])
    assert ann.next() == "hello"


@pytest.mark.parametrize("blank", ["", None])
def test_the_variable_keeps_a_blank_filter(monkeypatch, blank):
    monkeypatch.setenv("POSTHORN_LEGACY", "null_filter")
    with pytest.warns(UserWarning, match="unknown name null_filter:"), pytest.raises(ValueError):
        user("ann").where(blank)
    monkeypatch.setenv("POSTHORN_LEGACY", "fake_nodes, null_filters")
    for audience in (user("ann"), user("ann").where("false")):
        assert audience.where(blank) == audience


def test_the_variable_keeps_unchecked_handlers_and_fake_nodes(monkeypatch, secrets):
    fake = httpx.Response(200, json={})
    assert isinstance(outcome_of("GroupService/Publish", fake), Failure)
    monkeypatch.setenv("POSTHORN_LEGACY", "unchecked_handlers,fake_nodes")
    assert outcome_of("GroupService/Publish", fake) == {}
    events = Handler(*secrets)
    events.on_connect = events.route("$reconnect")(print)
    assert events.on_connect is print
