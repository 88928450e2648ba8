"""docs/start/python.md, run as it is written."""

import os
import re
import subprocess
import sys
from pathlib import Path

from nodes import up

PAGE = Path(__file__).parents[2] / "docs" / "start" / "python.md"


def test_the_examples_print_what_stands_below_them(tmp_path: Path) -> None:
    blocks = re.findall(r"^```(python|text)\n(.*?)^```", PAGE.read_text(), re.DOTALL | re.MULTILINE)
    program = tmp_path / "guide.py"
    program.write_text("".join(block for kind, block in blocks if kind == "python"))
    expected = "".join(block for kind, block in blocks if kind == "text")
    assert expected
    with up(tmp_path) as node:
        printed = subprocess.check_output(
            [sys.executable, program], env=os.environ | {"FLEXLOG_URL": node.url}, text=True
        )
    assert printed == expected
    # Against the installed package, so this also shows that the wheel carries its types.
    subprocess.run([sys.executable, "-m", "mypy", "--strict", program], cwd=tmp_path, check=True)
