#!/usr/bin/env python3
"""What ci/package needs around a server: a service manager and a name server, for its own network namespace."""

import os
import socket
import subprocess
import sys


def service(path: str, work: str, command: list[str]) -> None:
    """Runs `command` as a unit of Type=notify, and the shell's `work` while it is ready."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(path)
        manager.settimeout(120)
        server = subprocess.Popen(command, env={**os.environ, "NOTIFY_SOCKET": path})
        assert manager.recv(256) == b"READY=1\n"
        subprocess.run(work, shell=True, check=True, timeout=120)
        server.terminate()
        assert manager.recv(256) == b"STOPPING=1\n"
        assert server.wait(120) == 0
    os.unlink(path)


def dns() -> None:
    """Answers that every name has the address 127.0.0.1, and none for IPv6."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", 53))
        print("ready", flush=True)
        while True:
            query, client = server.recvfrom(512)
            question = query[12 : query.index(0, 12) + 5]
            is_ipv4 = question[-4:-2] == b"\0\1"
            header = query[:2] + bytes([0x81, 0x80, 0, 1, 0, is_ipv4, 0, 0, 0, 0])
            # The name of the question, type A, class IN, for 60 seconds.
            answer = bytes([0xC0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 127, 0, 0, 1])
            server.sendto(header + question + (answer if is_ipv4 else b""), client)


if __name__ == "__main__":
    if sys.argv[1] == "dns":
        dns()
    else:
        service(sys.argv[2], sys.argv[3], sys.argv[4:])
