"""Sums each key's amounts in a Quix Streams store. See test_frameworks.py.

quix_sums.py BROKERS FOLDER [exactly-once]
"""

import sys
from pathlib import Path

from quixstreams import Application, State

brokers, folder = sys.argv[1:3]
is_exactly_once = sys.argv[3:] == ["exactly-once"]
transactional = {
    # Each start takes a new transactional id, so only the timeout ends the transaction of a killed process.
    "transaction.timeout.ms": 15_000,
    # Once the group's coordinator has left, librdkafka looks for the next only when a connection changes (its #5511).
    "connections.max.idle.ms": 10_000,
}
app = Application(
    brokers,
    consumer_group="sums",
    auto_offset_reset="earliest",
    commit_interval=0.5,
    state_dir=folder,
    consumer_extra_config={"session.timeout.ms": 10_000},
    processing_guarantee="exactly-once" if is_exactly_once else "at-least-once",
    producer_extra_config=transactional if is_exactly_once else {},
)


def add(order: dict[str, int], state: State[str, list[int]]) -> dict[str, int]:
    serial, total = state.get("sum", [0, 0])
    if order["amount"] < 0:
        state.delete("sum")
        total = 0
    elif order["amount"] > 0 and (is_exactly_once or order["serial"] > serial):
        total += order["amount"]
        state.set("sum", [order["serial"], total])
    return {"serial": order["serial"], "total": total}


app.dataframe(app.topic("orders")).apply(add, stateful=True).to_topic(app.topic("totals"))
Path(folder, "ready").touch()
app.run()
