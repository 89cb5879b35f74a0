"""Following the steps of a page."""

import re
import shlex
from collections.abc import Iterable, Sequence

from harness.checks import Fatal, check, until
from harness.manual import EXAMPLE_TOKEN, TOKEN
from pages import Command, File, read_page
from shell import Shell
from world import Page, World

# Commands that change nothing. A reader who was too quick for their output repeats them.
OBSERVES = re.compile(
    r"(sudo )?(curl (?!.*(-X|-d|--data|--json)\b)|skein (status|doctor|get|events|\w+ (list|status))\b|journalctl |"
    r"systemctl is-active |tail |cat [^<>]*$|ls )"
)
QUESTION = re.compile(r"(?m)^.*(?:[\]:?] |yes:\n)\Z")
ANSWERED = re.compile(r"(?m)^(.*[\]:?])\s(\S+)$")
REPEAT_SECONDS = 60


class Reader:
    def __init__(self, world: World, name: str, page: Page) -> None:
        self.world, self.name, self.page = world, name, page
        self.steps, self.undo = read_page(name)
        commands = [str(it) for it in self.steps + self.undo if isinstance(it, Command)]
        for key in (*page.before, *page.after, *page.not_run, *page.fails, *page.repeats, *page.background):
            check(any(it.startswith(key) for it in commands), f"{name} has no command that begins with `{key}`")

    def follow(self, steps: Sequence[Command | File]) -> None:
        background: list[tuple[Command, Shell]] = []
        for step in steps:
            if isinstance(step, File):
                self._write(step)
                continue
            print(step, flush=True)
            for key in matching(step, self.page.before):
                self.page.before[key](self.world)
            if keys := matching(step, self.page.not_run):
                print(f"    (not run: {self.page.not_run[keys[0]]})", flush=True)
            elif matching(step, self.page.background):
                background.append((step, Shell(self.world[step.machine])))
                background[-1][1].start(self._fill_in(step.text))
            else:
                self._run_or_repeat(step)
            for key in matching(step, self.page.after):
                self.page.after[key](self.world)
        for command, shell in background:
            self._interrupt(command, shell)
            show(shell.output())

    def _write(self, file: File) -> None:
        print(f"{file.machine}: {file.path}", flush=True)
        sudo, shell = "sudo " if file.path.startswith("/") else "", self.world.shells[file.machine]
        text = shlex.quote(self._fill_in(file.text))
        shell.start(f"{sudo}mkdir -p $(dirname {file.path}) && printf %s {text} | {sudo}tee {file.path} >/dev/null")
        check(shell.wait() == 0, f"{self.name}: cannot write {file.path}: {shell.output()}")

    def _run_or_repeat(self, command: Command) -> None:
        if OBSERVES.match(command.text) or matching(command, self.page.repeats):
            until("a command prints what the page shows", lambda: self._run(command), REPEAT_SECONDS)
        else:
            self._run(command)
        show(self.world.output)
        if token := TOKEN.search(self.world.output):
            self.world.token = token[0]

    def _run(self, command: Command) -> bool:
        shell = self.world.shells[command.machine]
        shell.start(self._fill_in(command.text))
        if command.shown.endswith("^C"):
            self._interrupt(command, shell)
            self.world.output = shell.output()
            return True
        answered: set[str] = set()
        code = shell.wait(lambda: self._answer(command, shell, answered))
        output = self.world.output = shell.output()
        is_as_expected = (code != 0) == bool(matching(command, self.page.fails))
        check(is_as_expected, f"{self.name}: `{command}` exited with {code}:\n{output}")
        return self._compare(command, output)

    def _answer(self, command: Command, shell: Shell, answered: set[str]) -> None:
        """If the command waits after a question, types the word that the page shows after that question."""
        output = shell.output()
        if output in answered or not (asked := QUESTION.search(output)):
            return
        for question, answer in ANSWERED.findall(command.shown):
            if Command("", "", question).matches(asked[0]):
                answered.add(output)
                shell.type(self._fill_in(answer) + "\n")
                return

    def _interrupt(self, command: Command, shell: Shell) -> None:
        expected = Command(command.machine, command.text, command.shown.removesuffix("^C").rstrip("\n"))
        until("the output is complete", lambda: self._compare(expected, shell.output()), REPEAT_SECONDS)
        if shell.exit_code() is None:
            shell.type("\x03")
            shell.wait()
        elif shell.exit_code() != 0:
            raise Fatal(f"{self.name}: `{command}` exited with {shell.exit_code()}:\n{shell.output()}")

    def _compare(self, command: Command, output: str) -> bool:
        check(command.matches(output), f"{self.name} shows\n{command}\n{command.shown}\nbut the output is\n{output}")
        return True

    def _fill_in(self, text: str) -> str:
        for example, own in self.page.replace.items():
            if example in text:
                text = text.replace(example, own(self.world))
        return text.replace(EXAMPLE_TOKEN, self.world.token)


def matching(command: Command, keys: Iterable[str]) -> list[str]:
    return [it for it in keys if str(command).startswith(it)]


def show(output: str) -> None:
    print("".join(f"    {line}\n" for line in output.splitlines()), end="", flush=True)
