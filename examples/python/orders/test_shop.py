"""Tests shop.py against a real server: run `pytest` in this directory, with `sinew` in PATH."""

import asyncio

import pytest
from shop import STOCK, Shop

import sinew


@pytest.fixture
def shop(sinew_db: sinew.Client) -> Shop:
    return asyncio.run(Shop.open(sinew_db.aio))


def test_an_unpaid_order_gets_a_reminder(sinew_db: sinew.Client, shop: Shop) -> None:
    asyncio.run(sinew_db.aio.transact(shop.order, "1", "ann"))
    mail = sinew_db.queue("mail", codec=sinew.JSON)
    assert [task.payload for task in mail.tasks("delayed")] == ["please pay for 1"]
    assert mail.drain(shop.send) == 0
    assert mail.drain(shop.send, delayed=True) == 1
    assert sinew_db.get("store/sent/mail/reminder-1") == b"please pay for 1"


def test_paid_orders_get_one_mail_and_no_reminder(sinew_db: sinew.Client, shop: Shop) -> None:
    async def buy() -> None:
        for order in "1", "2":
            await sinew_db.aio.transact(shop.order, order, "ann")
            await sinew_db.aio.transact(shop.pay, order)
        assert await shop.parcels.drain(shop.ship) == 2
        assert await shop.mail.drain(shop.send, delayed=True) == 1

    asyncio.run(buy())
    assert [entry.value for entry in sinew_db.list("store/sent/")] == [b"parcels on their way: 2"]


def test_an_aborted_order_adds_no_task(sinew_db: sinew.Client, shop: Shop) -> None:
    sinew_db.put("store/sold", str(STOCK))
    with pytest.raises(ValueError, match="out of stock"):
        asyncio.run(sinew_db.aio.transact(shop.order, "1", "ann"))
    assert list(sinew_db.queue("mail").tasks()) == []
