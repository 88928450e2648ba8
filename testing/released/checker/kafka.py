"""A Kafka client with fixed request versions. Unlike a library, it can resume stored producers and group members."""

import io
import socket
import struct
import time
from collections.abc import Callable, Iterator, Sequence
from typing import IO, Any

from .expect import TIMEOUT_SECONDS, Broken, Json, same

# A letter of `struct`, `s` for a string, `y` for bytes, a tuple of fields, or a list with the fields of an element.
Schema = str | tuple[Any, ...] | list[Any]
# The errors after which a client looks up the leader or coordinator again.
RETRYABLE = {3, 5, 6, 7, 14, 15, 16, 19, 20, 51, 56}
COORDINATOR_LOAD_IN_PROGRESS = 14
# Bits of a batch's attributes.
TRANSACTIONAL, CONTROL = 16, 32
TIMESTAMP = 1_700_000_000_000


class Refused(Exception):
    """A response has this error code."""


def encode(schema: Schema, value: Json) -> bytes:
    if isinstance(schema, tuple):
        return b"".join(encode(*field) for field in zip(schema, value, strict=True))
    if isinstance(schema, list):
        return encode("i", len(value)) + b"".join(encode(tuple(schema), element) for element in value)
    if schema in "sy":
        data, size = value.encode() if isinstance(value, str) else value, "h" if schema == "s" else "i"
        return encode(size, -1) if data is None else encode(size, len(data)) + data
    return struct.pack(f">{schema}", value)


def decode(schema: Schema, stream: IO[bytes]) -> Json:
    """Also knows `e`, an error code, which it raises, and `*`, all remaining bytes."""
    if isinstance(schema, tuple):
        return [decode(field, stream) for field in schema]
    if isinstance(schema, list):
        return [decode(tuple(schema), stream) for _ in range(decode("i", stream))]
    if schema == "s":
        return stream.read(max(decode("h", stream), 0)).decode()
    if schema == "y":
        return stream.read(max(decode("i", stream), 0))
    if schema == "*":
        return stream.read()
    if schema == "e":
        if code := decode("h", stream):
            raise Refused(code)
        return 0
    return struct.unpack(f">{schema}", stream.read(struct.calcsize(f">{schema}")))[0]


def varint(number: int) -> bytes:
    number, out = (number << 1) ^ (number >> 63), b""
    while number > 127:
        number, out = number >> 7, out + bytes([number & 127 | 128])
    return out + bytes([number])


def read_varint(stream: IO[bytes]) -> int:
    number = 0
    for shift in range(0, 70, 7):
        byte = stream.read(1)[0]
        number |= (byte & 127) << shift
        if byte < 128:
            break
    return (number >> 1) ^ -(number & 1)


def text(value: str | None) -> bytes:
    return varint(-1) if value is None else varint(len(value.encode())) + value.encode()


def read_text(stream: IO[bytes]) -> str | None:
    return None if (size := read_varint(stream)) < 0 else stream.read(size).decode(errors="replace")


def crc32c(data: bytes) -> int:
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ 0x82F63B78 * (crc & 1)
    return crc ^ 0xFFFFFFFF


def batch(
    records: Json,
    timestamp: int = TIMESTAMP,
    producer: Sequence[int] = (-1, -1),
    sequence: int = -1,
    attributes: int = 0,
) -> bytes:
    head = attributes, len(records) - 1, timestamp, timestamp, *producer, sequence, len(records)
    body = encode((*"hiqqqhii",), head)
    for index, (key, value, headers) in enumerate(records):
        record = b"\0\0" + varint(index) + text(key) + text(value) + varint(len(headers))
        record += b"".join(text(name) + text(content) for name, content in headers)
        body += varint(len(record)) + record
    return encode((*"qiibI",), (0, len(body) + 9, -1, 2, crc32c(body))) + body


def unbatch(data: bytes) -> Iterator[tuple[list[Json], int]]:
    """Yields each batch's records, and the offset that follows it. A control batch has no records."""
    stream = io.BytesIO(data)
    while stream.tell() < len(data):
        offset, *_, attributes, last, timestamp, _, _, _, _, count = decode((*"qiibIhiqqqhii",), stream)
        records = []
        for _ in range(count):
            _, _, later, delta = (read_varint(stream) for _ in range(4))
            key, value = read_text(stream), read_text(stream)
            headers = [[read_text(stream), read_text(stream)] for _ in range(read_varint(stream))]
            records.append([offset + delta, timestamp + later, key, value, headers])
        yield [] if attributes & CONTROL else records, offset + last + 1


def check_refused(what: str, code: int, request: Callable[[], object]) -> None:
    try:
        answer = request()
    except Refused as error:
        same(what, code, error.args[0])
    else:
        raise Broken(f"{what}: expected the error {code}, got the answer {answer}")


def exchange(stream: io.BufferedRWPair, key: int, version: int, schema: Schema, value: Json, response: Schema) -> Json:
    stream.write(encode("y", encode((*"hhis", schema), (key, version, 1, "released", value))))
    stream.flush()
    return decode(response, io.BytesIO(stream.read(struct.unpack(">i", stream.read(4))[0])[4:]))


class Kafka:
    def __init__(self, brokers: list[str], token: str | None = None) -> None:
        self.brokers, self.token = list(brokers), token

    def ask(self, *request: Json) -> Json:
        """Tries the brokers in turn until one leads the partition or coordinates the group."""
        login = [(17, 1, "s", "PLAIN", "e"), (36, 0, "y", f"\0user\0{self.token}", "e")] if self.token else []
        end = time.monotonic() + TIMEOUT_SECONDS
        while True:
            host, port = self.brokers[0].split(":")
            try:
                with socket.create_connection((host, int(port)), 30) as link, link.makefile("rwb") as stream:
                    for step in login:
                        exchange(stream, *step)
                    try:
                        return exchange(stream, *request)
                    except Refused as error:
                        if error.args[0] != COORDINATOR_LOAD_IN_PROGRESS:
                            raise
                        # A new connection must send EndTxn twice.
                        return exchange(stream, *request)
            except (OSError, struct.error, Refused) as error:
                if time.monotonic() > end or (isinstance(error, Refused) and error.args[0] not in RETRYABLE):
                    raise
            self.brokers.append(self.brokers.pop(0))
            time.sleep(0.1)

    def versions(self) -> Json:
        return self.ask(18, 0, (), (), ("e", [*"hhh"]))[1]

    def create(self, topic: str, partitions: int, **settings: str) -> None:
        request: Json = ([(topic, partitions, 1, [], list(settings.items()))], 30000)
        self.ask(19, 0, ([*"sih", [], [*"ss"]], "i"), request, [*"se"])

    def partitions(self, topic: str) -> int:
        response = ("i", [*"isis"], "s", "i", [*"esb", [*"eii", ["i"], ["i"]]])
        return len(self.ask(3, 4, (["s"], "b"), ([(topic,)], 0), response)[4][0][3])

    def topic_id(self, topic: str) -> str:
        """Metadata 12 has compact arrays and tagged fields, which schemas lack. The id follows the name."""
        # Unlike the request below, this one is retried until the broker knows the topic.
        self.partitions(topic)
        name = bytes([len(topic) + 1]) + topic.encode()
        request = b"\0\2" + bytes(16) + name + bytes(4)
        response: bytes = self.ask(3, 12, f"{len(request)}s", request, "*")
        return response.partition(name)[2][:16].hex()

    def settings(self, topic: str) -> dict[str, str]:
        entries = self.ask(32, 0, [*"bsi"], [(2, topic, -1)], ("i", [*"esbs", [*"ssbbb"]]))[1][0][4]
        return {name: value for name, value, *_ in entries}

    def configure(self, topic: str, name: str, value: str) -> None:
        self.ask(44, 0, ([*"bs", [*"sbs"]], "b"), ([(2, topic, [(name, 0, value)])], 0), ("i", [*"esbs"]))

    def new_producer(self, transaction: str) -> Json:
        """Fences the earlier producer of a transactional id. Returns the new one's id and epoch."""
        return self.ask(22, 0, (*"si",), (transaction, 3_600_000), (*"ieqh",))[2:]

    def produce(self, topic: str, partition: int, stored: Json, transaction: str | None = None) -> Json:
        """Sends a batch, given as the arguments of `batch`, and returns its offset."""
        if transaction:
            added = (transaction, *stored["producer"], [(topic, [(partition,)])])
            self.ask(24, 0, (*"sqh", ["s", ["i"]]), added, ("i", ["s", [*"ie"]]))
        data = batch(**stored, attributes=TRANSACTIONAL if transaction else 0)
        request = (transaction, -1, 30000, [(topic, [(partition, data)])])
        return self.ask(0, 3, (*"shi", ["s", [*"iy"]]), request, ["s", [*"ieqq"]])[0][1][0][2]

    def commit_in(self, transaction: str, producer: Json, group: str, topic: str, offset: int) -> None:
        """Adds an offset of the topic's first partition to a transaction."""
        self.ask(25, 0, (*"sqhs",), (transaction, *producer, group), (*"ie",))
        request = (transaction, group, *producer, [(topic, [(0, offset, transaction)])])
        self.ask(28, 0, (*"ssqh", ["s", [*"iqs"]]), request, ("i", ["s", [*"ie"]]))

    def end(self, transaction: str, producer: Json, commit: bool) -> None:
        self.ask(26, 0, (*"sqhb",), (transaction, *producer, commit), (*"ie",))

    def offset(self, topic: str, partition: int, timestamp: int, committed: bool = False) -> Json:
        """The timestamp -2 stands for the start, and -1 for the end."""
        request = (-1, committed, [(topic, [(partition, timestamp)])])
        return self.ask(2, 2, (*"ib", ["s", [*"iq"]]), request, ("i", ["s", [*"ieqq"]]))[1][0][1][0][3]

    def fetch(self, topic: str, partition: int, offset: int, wait_ms: int, committed: bool = False) -> bytes:
        request = (-1, wait_ms, 1, 1 << 20, committed, [(topic, [(partition, offset, 1 << 20)])])
        response = ("i", ["s", [*"ieqq", [*"qq"], "y"]])
        return bytes(self.ask(1, 4, (*"iiiib", ["s", [*"iqi"]]), request, response)[1][0][1][0][5])

    def codec(self, topic: str, partition: int) -> int:
        """The compression of the first batch, from the low bits of its attributes."""
        return self.fetch(topic, partition, 0, wait_ms=20000)[22] & 7

    def read(self, topic: str, partition: int, committed: bool = False) -> list[Json]:
        """All records, each as offset, timestamp, key, value and headers."""
        records: list[Json] = []
        offset, end = self.offset(topic, partition, -2), self.offset(topic, partition, -1, committed)
        for _ in range(100):
            if offset >= end:
                break
            for found, after in unbatch(self.fetch(topic, partition, offset, 500, committed)):
                records += [record for record in found if record[0] >= offset]
                offset = max(offset, after)
        return records

    def read_all(self, topic: str, committed: bool = False) -> list[list[Json]]:
        return [self.read(topic, index, committed) for index in range(self.partitions(topic))]

    def members(self, group: str) -> list[list[str]]:
        members = self.ask(15, 0, ["s"], [(group,)], [*"essss", [*"sssyy"]])[0][5]
        return [[member, assignment.hex()] for member, *_, assignment in members]

    def commit(self, group: str, topic: str, partition: int, offset: int, member: Json = (-1, "")) -> None:
        request = (group, *member, -1, [(topic, [(partition, offset, "")])])
        self.ask(8, 2, (*"sisq", ["s", [*"iqs"]]), request, ["s", [*"ie"]])

    def committed(self, group: str, topic: str, partition: int) -> Json:
        request = (group, [(topic, [(partition,)])])
        return self.ask(9, 1, ("s", ["s", ["i"]]), request, ["s", [*"iqse"]])[0][1][0][1:3]

    def committed_epoch(self, group: str, topic: str, partition: int) -> Json:
        request = (group, [(topic, [(partition,)])])
        return self.ask(9, 5, ("s", ["s", ["i"]]), request, ("i", ["s", [*"iqise"]], "e"))[1][0][1][0][2]
