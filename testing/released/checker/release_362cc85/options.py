"""Compares the programs' commands, options, variables, values and default locations with the released ones."""

import re
from collections.abc import Iterator

from ..context import Context
from ..expect import kept
from ..sandbox import Sandbox
from . import released

OPTION = re.compile(r"^ {2,6}(?:(-\w), )?(--[\w-]+)( \[?<\S+)?(.*\n(?:(?: {8,}.*)?\n)*)", re.M)


def facts(context: Context, sandbox: Sandbox, command: str) -> Iterator[str]:
    """The lines of `flags.txt` for a command and all its subcommands: `COMMAND`, and `COMMAND FLAG: DETAIL`."""
    program, *words = command.split()
    page = sandbox.run(context.programs / program, *words, "--help") + "\n"
    yield command
    for short, long, value, text in OPTION.findall(page):
        yield from (f"{command} {flag}: {'a value' if value else 'no value'}" for flag in (short, long) if flag)
        details = [f"the variable {name}" for name in re.findall(r"\[env: (\w+)", text)]
        values = re.findall(r"^ +- ([\w-]+):?", text, re.M)
        values += ", ".join(re.findall(r"\[possible values: (.*?)\]", text)).split(", ")
        details += [f"the value {name}" for name in values if name]
        details += [f"the default {default}" for default in re.findall(r"\[default: (\S+)\]", text)]
        yield from (f"{command} {long}: {detail}" for detail in details)
    if listed := re.search(r"^Commands:\n((?:  .*\n)+)", page, re.M):
        for word in re.findall(r"^  (\S+)", listed[1], re.M):
            if word != "help":
                yield from facts(context, sandbox, f"{command} {word}")


def flags(context: Context, sandbox: Sandbox) -> None:
    programs = context.flexlog, context.functions, context.site, context.edge
    current = {fact for program in programs for fact in facts(context, sandbox, program.name)}
    listed = {fact.partition(":")[0] for fact in current}

    def is_hidden(name: str) -> bool:
        """A command or option may leave the help if it is still accepted."""
        if name in listed:
            return False
        program, *words = name.split()
        error = sandbox.try_run(context.programs / program, *words, "--help").stderr
        return not re.search("unexpected argument|unrecognized subcommand", error)

    lost = released("flags.txt") - current
    kept("flags.txt", lost, [fact for fact in lost if is_hidden(fact.partition(":")[0])])
