"""Pasting the commands of a page into a shell, as a reader would.

Every command in an `sh` block must succeed. A `text` block directly after it is its whole standard output, in which `…`
stands for any text within a line. On a line with `…`, the width of the gaps between columns may differ too.
"""

import re
import signal
import subprocess
from collections.abc import Iterable
from dataclasses import dataclass

from .checks import TIMEOUT_SECONDS, Failure, Fatal, check, check_equal, until
from .hosts import Host, Process
from .paths import ROOT

END_OF_STEP = re.compile(r"<step (ok|failed)>\n")
# A command that runs until Ctrl-C, for which the reader opens a second terminal.
FOREGROUND = re.compile(r"skein serve (?!.*--print).*\n")


@dataclass
class Step:
    commands: str
    output: str | None = None

    def check_output(self, found: str) -> bool:
        if self.output is not None:
            pattern = "\n".join(map(_line_pattern, self.output.rstrip("\n").split("\n")))
            check(re.fullmatch(pattern, found.rstrip("\n")), f"the page shows\n{self.output}but the output is\n{found}")
        return True


def _line_pattern(line: str) -> str:
    if "…" not in line:
        return re.escape(line)
    return " +".join(re.escape(word).replace("…", ".*") for word in re.split(" +", line))


def read_steps(page: str, outputs: int) -> list[Step]:
    """The steps of a page, by its path in the repository. It must show at least `outputs` outputs."""
    steps: list[Step] = []
    for block in (ROOT / page).read_text().split("```")[1::2]:
        language, _, text = block.partition("\n")
        if language == "sh":
            steps.append(Step(text))
        else:
            check(language == "text" and steps and steps[-1].output is None, f"{page}: cannot check the block {block}")
            steps[-1].output = text
    check(sum(it.output is not None for it in steps) >= outputs, f"{page} shows fewer than {outputs} outputs")
    return steps


class Terminal:
    """One shell, which keeps its variables and jobs between steps."""

    def __init__(self, host: Host, seconds: float = TIMEOUT_SECONDS) -> None:
        self.host, self.seconds = host, seconds
        self.shell = host.start("terminal", "bash", stdin=subprocess.PIPE)
        self.foreground: Process | None = None
        check_equal("the result of a block with a failure", self._paste("false\necho last\n"), (False, "last\n"))

    def follow(self, steps: Iterable[Step]) -> None:
        for step in steps:
            if FOREGROUND.fullmatch(step.commands):
                self._start_foreground(step)
            elif step.output is None:
                self.run_once(step)
            else:
                # A reader who was too quick for the output repeats the step.
                until(f"this works:\n{step.commands}", lambda step=step: self.run_once(step), self.seconds)

    def run_once(self, step: Step) -> bool:
        succeeded, output = self._paste(step.commands)
        check(succeeded, f"a command failed in\n{step.commands}{output}")
        return step.check_output(output)

    def interrupt(self) -> None:
        """Presses Ctrl-C in the second terminal."""
        if self.foreground:
            check_equal("the exit code after Ctrl-C", self.foreground.stop(signal.SIGINT), 0)
            self.foreground = None

    def _start_foreground(self, step: Step) -> None:
        self.interrupt()
        process = self.foreground = self.host.start("foreground", "bash", "-c", f"exec {step.commands}")
        until("it prints its URL", lambda: process.poll() is not None or "://" in process.output(), self.seconds)
        check(process.poll() is None, f"{step.commands} exited with {process.returncode}")
        until("its output is complete", lambda: step.check_output(process.output()), self.seconds)

    def _paste(self, commands: str) -> tuple[bool, str]:
        start = len(self.shell.output())
        script = f'step=ok; trap step=failed ERR; {{\n{commands}}} </dev/null; echo "<step $step>"'
        print(script, file=self.shell.stdin, flush=True)
        try:
            end = until(f"this ends:\n{commands}", lambda: END_OF_STEP.search(self.shell.output(), start), self.seconds)
        except Failure as error:
            raise Fatal(error) from error
        return end[1] == "ok", end.string[start : end.start()]
