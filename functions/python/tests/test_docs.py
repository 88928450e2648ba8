"""The tutorial, run as it is written, and the types of the manual's examples."""

import contextlib
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

from processes import TIMEOUT, free_address, program

DOCS = Path(__file__).parents[3] / "docs"
TUTORIAL = DOCS / "start" / "functions-python.md"


def blocks(page: str, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", page, re.DOTALL | re.MULTILINE)


def write_programs(page: str, folder: Path) -> None:
    for name, text in zip(re.findall(r"Put this into `(.*?)`", page), blocks(page, "python"), strict=True):
        (folder / name).write_text(text)


def test_the_tutorial_charges_and_refunds_once(tmp_path: Path) -> None:
    page = TUTORIAL.read_text()
    for port in "8080", "9000":
        page = re.sub(rf"\b{port}\b", free_address().partition(":")[2], page)
    write_programs(page, tmp_path)
    _installation, *commands = blocks(page, "sh")
    path = [Path(sys.executable).parent, program("flexlog-functions").parent, os.environ["PATH"]]
    variables = os.environ | {"PATH": os.pathsep.join(map(str, path)), "no_proxy": "*"}
    log = tmp_path / "output"
    with (
        log.open("w") as output,
        subprocess.Popen(
            ["bash", "-c", "".join(commands)],
            cwd=tmp_path,
            env=variables,
            stdout=output,
            stderr=output,
            start_new_session=True,
        ) as shell,
    ):
        try:
            status = shell.wait(TIMEOUT)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
    printed = log.read_text()
    assert status == 0, printed
    assert set(blocks(page, "text")[0].splitlines()) <= set(printed.splitlines()), printed
    assert sorted(re.findall(r"pay (-?\d+) with", printed)) == ["-7", "5", "7"], printed


def test_the_examples_have_the_right_types(tmp_path: Path) -> None:
    write_programs(TUTORIAL.read_text(), tmp_path)
    [example] = blocks((DOCS / "develop" / "python-functions.md").read_text(), "python")
    # An ignore that is not needed is an error, so each of these lines must be refused.
    wrong = """
from flexlog_functions import AsyncClient

async def wrong(ctx: Context) -> None:
    await ctx.call(add, 1)  # type: ignore[arg-type]
    await ctx.call(add.key("a"), "1")  # type: ignore
    await ctx.write(BALANCE, "a", "1")  # type: ignore
    await ctx.run("upper", str.upper, 1)  # type: ignore
    text: str = await ctx.call(add.key("a"), 1)  # type: ignore
    number: int = await AsyncClient().call(function=add.key("a"), input=1, idempotency_key="a")
    text = await AsyncClient().call(add.key("a"), 1)  # type: ignore
    await AsyncClient().send(add.key("a"), "1")  # type: ignore
"""
    (tmp_path / "example.py").write_text(example + wrong)
    subprocess.run([sys.executable, "example.py"], cwd=tmp_path, check=True)
    subprocess.run([sys.executable, "-m", "mypy", "--strict", "."], cwd=tmp_path, check=True)
