"""The network of all tests. Run them with ci/kubernetes."""

import os
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

from hosts import Network, run

# On a file system that only this mount namespace sees.
FOLDER = Path("/run/flexlog")


@pytest.fixture(scope="session")
def network() -> Network:
    assert os.getpid() == 1, "these tests mount and create devices: run them in the namespaces of ci/kubernetes"
    os.umask(0o022)
    run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", "/run")
    (FOLDER / "logs").mkdir(parents=True)
    os.environ["HOME"] = str(FOLDER)
    return Network(FOLDER)


@pytest.fixture(autouse=True)
def _power_off_hosts(network: Network) -> Iterator[None]:
    yield
    while network.hosts:
        host = network.hosts.pop()
        host.power_off()
        host.log.unlink(missing_ok=True)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Adds the end of each log to a failure, since the files go with the namespace."""
    report = yield
    if report.failed:
        for log in sorted(FOLDER.glob("logs/*"), key=os.path.getmtime):
            lines = log.read_text(errors="replace").splitlines()
            report.sections.append((log.name, "\n".join(line[:400] for line in lines[-15:])))
    return report
