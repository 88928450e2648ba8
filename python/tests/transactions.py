"""A transaction of one record, by raw requests to a node's Kafka port."""

import socket
import struct


def _string(text: str) -> bytes:
    return struct.pack(">h", len(text)) + text.encode()


def _crc32c(data: bytes) -> int:
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def _batch(producer: bytes, value: str) -> bytes:
    # Lengths are zigzag varints, here of one byte. The key is null.
    record = bytes([0, 0, 0, 1, 2 * len(value)]) + value.encode() + b"\0"
    # The attribute 16 marks it as transactional.
    checked = struct.pack(">hiqq", 16, 0, 1, 1) + producer + struct.pack(">iiB", 0, 1, 2 * len(record)) + record
    return struct.pack(">qiibI", 0, len(checked) + 9, -1, 2, _crc32c(checked)) + checked


class Transaction:
    """An open transaction in an existing color. Its value is its id too."""

    def __init__(self, address: str, color: str, value: str) -> None:
        self._peer = socket.create_connection(("127.0.0.1", int(address.rpartition(":")[2])), 60)
        self._id = _string(value)
        # InitProducerId, AddPartitionsToTxn and Produce.
        self._producer = self._call(22, 0, self._id + struct.pack(">i", 600_000), error_at=-12)[-10:]
        partition = struct.pack(">i", 1) + _string(color) + struct.pack(">ii", 1, 0)
        self._call(24, 0, self._id + self._producer + partition, error_at=-2)
        batch = _batch(self._producer, value)
        records = struct.pack(">i", len(batch)) + batch
        self._call(0, 3, self._id + struct.pack(">hi", -1, 60_000) + partition + records, error_at=-22)

    def end(self, *, commit: bool) -> None:
        """The color shows the outcome soon after this returns."""
        with self._peer:
            self._call(26, 0, self._id + self._producer + bytes([commit]), error_at=-2)

    def _call(self, api: int, version: int, body: bytes, error_at: int) -> bytes:
        request = struct.pack(">hhi", api, version, 0) + _string("test") + body
        self._peer.sendall(struct.pack(">i", len(request)) + request)
        with self._peer.makefile("rb") as file:
            response = file.read(int.from_bytes(file.read(4), "big"))
        assert response[error_at:][:2] == b"\0\0", f"API {api} answers {response!r}"
        return response
