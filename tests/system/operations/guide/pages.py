"""The commands and files of a page."""

import re
import textwrap
from dataclasses import dataclass

from harness.checks import check
from harness.paths import ROOT

GUIDE = ROOT / "docs/guide"
MACHINES = r"(?:laptop|m\d)(?:, (?:laptop|m\d))*"
BLOCK_OR_HEADING = re.compile(r"(?ms)^( *)```(\w*)\n(.*?)^\1```$|^## ([^\n]*)")
# A prompt, a command with its continuation lines and its here-document, and the output up to the next prompt.
PROMPTED = re.compile(
    rf"({MACHINES})\$ (.*<<'?EOF'?.*\n(?:.*\n)*?EOF\n|(?:.*[\\|]\n)*.*\n)((?:(?!{MACHINES}\$ ).*\n)*)"
)
FILE_NAME = re.compile(rf"(?:#!.*\n)?(?:#|//|<!--|--|;) ({MACHINES}): (\S+)(?: -->)?\n")


@dataclass(frozen=True)
class Command:
    machine: str
    text: str
    # Empty if the page shows no output.
    shown: str

    def __str__(self) -> str:
        return f"{self.machine}$ {self.text}"

    def matches(self, output: str) -> bool:
        """`…` stands for any text within a line, and on a line of its own for any lines. Gaps may differ in width."""
        pattern = ""
        for line in self.shown.splitlines():
            words = " ".join(line.split())
            pattern += r"(?:.*\n)*?" if words == "…" else re.escape(words).replace("…", ".*") + r"\n"
        found = "".join(" ".join(line.split()) + "\n" for line in output.strip("\n").splitlines())
        return not self.shown or re.fullmatch(pattern, found) is not None


@dataclass(frozen=True)
class File:
    machine: str
    path: str
    text: str


def read_page(name: str) -> tuple[list[Command | File], list[Command | File]]:
    """The steps before the section "Undo", and those within it."""
    steps: list[Command | File] = []
    undo: list[Command | File] = []
    section = steps
    for _, language, block, heading in BLOCK_OR_HEADING.findall((GUIDE / name).read_text()):
        block = textwrap.dedent(block)
        if heading:
            section = undo if heading == "Undo" else steps
        elif language == "console":
            found = list(PROMPTED.finditer(block))
            check("".join(it[0] for it in found) == block, f"{name}: this block does not begin with a prompt:\n{block}")
            for it in found:
                check(not re.search(r"(?m)^\w*\$ ", it[3]), f"{name}: a prompt names no machine in\n{block}")
                section += [Command(machine, it[2].rstrip("\n"), it[3].strip("\n")) for machine in it[1].split(", ")]
        elif file := FILE_NAME.match(block):
            section += [File(machine, file[2], block) for machine in file[1].split(", ")]
        else:
            check(language not in ("", "sh", "bash", "shell"), f"{name}: commands belong in a console block:\n{block}")
    return steps, undo
