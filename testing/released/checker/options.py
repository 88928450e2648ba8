"""Compares the programs' commands, options, variables, values and default locations with the released `--help`."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from .context import Context
from .expect import Broken
from .sandbox import Sandbox

PAGE = re.compile(r"^\$ (.*) --help\n((?:(?!\$ ).*\n)*)", re.M)
OPTION = re.compile(r"^ {2,6}(?:(-\w), )?(--[\w-]+)( \[?<\S+)?(.*\n(?:(?: {8,}.*)?\n)*)", re.M)


class Fact(NamedTuple):
    command: str
    flag: str = ""
    detail: str = ""

    def __str__(self) -> str:
        return " ".join(filter(None, (self.command, self.flag, self.detail and f"with {self.detail}")))


def help_pages(sandbox: Sandbox, program: Path, *words: str) -> str:
    """The help of a command and all its subcommands, in the form of `surface/*.help`."""
    text = sandbox.run(program, *words, "--help")
    listed = re.search(r"^Commands:\n((?:  .*\n)+)", text, re.M)
    commands = re.findall(r"^  (\S+)", listed[1], re.M) if listed else []
    below = "".join(help_pages(sandbox, program, *words, command) for command in commands if command != "help")
    return f"$ {' '.join([program.name, *words])} --help\n{text}\n{below}"


def facts(pages: str) -> Iterator[Fact]:
    for command, page in PAGE.findall(pages):
        yield Fact(command)
        for short, long, value, text in OPTION.findall(page):
            yield from (Fact(command, flag, "a value" if value else "no value") for flag in (short, long) if flag)
            yield from (Fact(command, long, f"the variable {name}") for name in re.findall(r"\[env: (\w+)", text))
            values = re.findall(r"^ +- ([\w-]+):?", text, re.M)
            values += ", ".join(re.findall(r"\[possible values: (.*?)\]", text)).split(", ")
            yield from (Fact(command, long, f"the value {name}") for name in values if name)
            if re.search("ADDR|DIR|FILE|NAME", value):
                yield from (Fact(command, long, f"the default {it}") for it in re.findall(r"\[default: (\S+)\]", text))


def is_accepted(sandbox: Sandbox, program: Path, fact: Fact) -> bool:
    words = [*fact.command.split()[1:], *filter(None, [fact.flag])]
    error = sandbox.try_run(program, *words, "--help").stderr
    return not re.search("unexpected argument|unrecognized subcommand", error)


def flags(context: Context, sandbox: Sandbox) -> None:
    lost = []
    for program in context.flexlog, context.functions, context.site, context.edge:
        current = set(facts(help_pages(sandbox, program)))
        listed = {(fact.command, fact.flag) for fact in current}
        for fact in set(facts((context.surface / f"{program.name}.help").read_text())) - current:
            # A command or option may leave the help if it is still accepted.
            if (fact.command, fact.flag) in listed or not is_accepted(sandbox, program, fact):
                lost.append(str(fact))
    if lost:
        raise Broken(f"gone: {'; '.join(sorted(lost))[:400]}")
