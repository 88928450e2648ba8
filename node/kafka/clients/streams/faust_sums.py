"""Sums each key's amounts in a Faust table: faust_sums.py BROKERS FOLDER. See test_frameworks.py."""

import asyncio
import sys
from pathlib import Path

import faust
from faust.types import StreamT

brokers, folder = sys.argv[1:]
app = faust.App(
    "sums",
    broker=[f"kafka://{address}" for address in brokers.split(",")],
    datadir=folder,
    topic_partitions=2,
    broker_commit_interval=0.5,
    broker_session_timeout=10,
    web_enabled=False,
)
sums = app.Table("sums")
totals = app.topic("totals")


@app.agent(app.topic("orders", key_type=str))
async def add(orders: StreamT[dict[str, int]]) -> None:
    async for key, order in orders.items():
        serial, total = sums.get(key, [0, 0])
        if order["amount"] < 0:
            sums.pop(key, None)
            total = 0
        elif order["amount"] > 0 and order["serial"] > serial:
            total += order["amount"]
            sums[key] = [order["serial"], total]
        await totals.send(value={"serial": order["serial"], "total": total})


async def announce() -> None:
    """Faust clears its queues at the end of a recovery, and can drop records that it has fetched by then."""
    await asyncio.to_thread(Path(folder, "ready").touch)


app.task(announce)
sys.argv[1:] = ["worker", "--loglevel", "warn"]
app.main()
