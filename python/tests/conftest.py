from collections.abc import Iterator

import pytest

import flexlog
from nodes import Node, up


@pytest.fixture(scope="session")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with up(tmp_path_factory.mktemp("node"), shards=2) as node:
        yield node


@pytest.fixture
def client(node: Node) -> Iterator[flexlog.Client]:
    with flexlog.Client(node.url) as client:
        yield client


@pytest.fixture
def log(client: flexlog.Client, request: pytest.FixtureRequest) -> flexlog.Log:
    """A color that no other test uses."""
    return client.color(request.node.name)
