"""The function of `bench functions` for DBOS, behind HTTP. Several processes share the port.

python dbos_worker.py PORT DATABASE_URL
"""

import os
import secrets
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import sqlalchemy as sa
from dbos import DBOS, SQLAlchemyDatasource

URL = sys.argv[2]
POOL = {"pool_size": 50, "max_overflow": 0}
READ = sa.text("select v from bench where k = :k")
WRITE = sa.text("insert into bench values (:k, :v) on conflict (k) do update set v = excluded.v")

DBOS(
    config={
        "name": "bench",
        "system_database_url": URL,
        "log_level": "ERROR",
        "executor_id": str(os.getpid()),
        "db_engine_kwargs": POOL,
        "enable_otlp": False,
    }
)
source = SQLAlchemyDatasource.create(URL, engine_kwargs=POOL)


def step(key: str) -> None:
    session = source.sql_session()
    old = session.execute(READ, {"k": key}).scalar() or "0"
    session.execute(WRITE, {"k": key, "v": f"{int(old[:12]) + 1:012}{secrets.token_urlsafe(66)}"})


@DBOS.workflow()
def steps(key: str, count: int) -> None:
    for nth in range(count):
        # With the default, SERIALIZABLE, calls on different keys collide.
        source.run_tx_step({"name": "step", "isolation_level": "READ COMMITTED"}, step, f"{key}/{nth}")


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        steps(self.path, int(self.rfile.read(int(self.headers["content-length"]))))
        self.wfile.write(b'HTTP/1.1 200 OK\r\ncontent-length: 6\r\n\r\n"done"')


class Server(ThreadingHTTPServer):
    allow_reuse_port = True
    request_queue_size = 128


with source.engine.begin() as connection:
    connection.execute(sa.text("create table if not exists bench (k text primary key, v text not null)"))
DBOS.launch()
Server(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
