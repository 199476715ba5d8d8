"""Programs of earlier releases get their results: by default, or with a name in `POSTHORN_LEGACY`."""

import asyncio
from uuid import uuid4

import httpx
import pytest

from posthorn_backend import AsyncClient, Audience, Handler, Publish, group, user
from posthorn_backend.policy import Failure, outcome_of
from posthorn_backend.reservations import _warn_once
from posthorn_backend.testing import Cluster


@pytest.fixture(scope="module")
def cluster(api_file):
    with Cluster(api_file, api="news") as cluster:
        yield cluster


def values_after(cluster, program):
    board = group(f"map-{uuid4().hex}")

    async def run():
        async with AsyncClient(cluster.nodes, api="news", stage="prod") as broker:
            await program(broker, board)

    asyncio.run(run())
    return cluster.broker.values(board)


@pytest.mark.parametrize("in_task", ["neither", "set", "removal"])
@pytest.mark.parametrize(("legacy", "expected"), [("", {}), ("lazy_calls", {}), ("eager_calls", {"typing": "ann"})])
def test_a_change_that_is_awaited_after_a_later_one(cluster, monkeypatch, in_task, legacy, expected):
    async def program(broker, board):
        calls = {"removal": broker.remove_value(board, "typing"), "set": broker.set_value(board, "typing", "ann")}
        for name in ("set", "removal"):
            await (asyncio.create_task(calls[name]) if name == in_task else calls[name])

    monkeypatch.setenv("POSTHORN_LEGACY", legacy)
    assert values_after(cluster, program) == expected


@pytest.mark.parametrize(
    ("legacy", "step", "value", "warnings"),
    [("", -1, 0, 1), ("", 1, 2, 0), ("eager_calls", -1, 2, 0), ("lazy_calls", -1, 0, 0)],
)
def test_one_warning_names_the_setting_if_the_two_orders_differ(
    cluster: Cluster,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    legacy: str,
    step: int,
    value: int,
    warnings: int,
) -> None:
    async def program(broker: AsyncClient, board: Audience) -> None:
        for call in [broker.set_value(board, "price", price) for price in range(3)][::step]:
            await call

    _warn_once.cache_clear()
    monkeypatch.setenv("POSTHORN_LEGACY", legacy)
    assert values_after(cluster, program) == {"price": value}
    assert caplog.text.count("POSTHORN_LEGACY=eager_calls") == warnings


def test_a_delayed_batch_wins_only_over_changes_that_have_ended(cluster):
    async def program(broker, board):
        delayed = broker.publish_batch([Publish(board, "delayed", key=key) for key in "ab"])
        for key in "ab":
            await broker.set_value(board, key, "ended")
        await asyncio.gather(delayed, broker.set_value(board, "b", "newer"))

    assert values_after(cluster, program) == {"a": "delayed", "b": "newer"}


@pytest.mark.parametrize("at_once", [1, 3, 10])
def test_changes_in_tasks_keep_the_order_of_the_calls(cluster, at_once):
    async def program(broker, board):
        semaphore = asyncio.Semaphore(at_once)

        async def limited(call):
            async with semaphore:
                await call

        calls = [broker.set_value(board, "price", price) for price in range(10)]
        await broker.publish(group("other"), "hello")
        await broker.set_value(group("map-other"), "price", 0)
        await broker.set_value(board, "other", 0)
        await asyncio.gather(*map(limited, reversed(calls)))

    assert values_after(cluster, program) == {"price": 9, "other": 0}


@pytest.mark.parametrize(("legacy", "expected"), [("", "abc"), ("eager_calls", "abc"), ("lazy_calls", "ccc")])
def test_when_a_call_reads_its_data(cluster, monkeypatch, legacy, expected):
    async def program(broker, board):
        row = {}
        calls = []
        for key in "abc":
            row["name"] = key
            calls.append(broker.set_value(board, key, row))
        await asyncio.gather(*calls)

    monkeypatch.setenv("POSTHORN_LEGACY", legacy)
    values = values_after(cluster, program)
    assert [values[key]["name"] for key in "abc"] == list(expected)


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
