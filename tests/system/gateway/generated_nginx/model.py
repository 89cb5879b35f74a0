"""A case is a config and its requests. Its text form is the format of the files in cases/."""

import re
from dataclasses import dataclass, field
from functools import cached_property

STATEMENT = re.compile(r"""(?:"[^"]*"|\$\{\w+\}|[^;{}"])*[;{}]""")


class Config:
    """The content of an `http` block, with one statement on each line. Lines are numbered from 1, as in the report."""

    def __init__(self, text: str) -> None:
        self.lines = dict(enumerate((it.strip() for it in STATEMENT.findall(text)), 1))
        # The lines that open the blocks around each line, outermost first. 0 stands for `http`.
        self.parents: dict[int, tuple[int, ...]] = {}
        blocks: tuple[int, ...] = (0,)
        for number, line in self.lines.items():
            self.parents[number] = blocks
            blocks = (*blocks, number) if line.endswith("{") else blocks[:-1] if line == "}" else blocks

    def words(self, number: int) -> list[str]:
        return self.lines.get(number, "http {")[:-1].split() or [""]

    def name(self, number: int) -> str:
        return self.words(number)[0]

    def is_traced(self, number: int) -> bool:
        """Whether this opens a block for which nginx logs that a request entered it."""
        return self.name(number) in ("server", "location", "if") and self.lines[number].endswith("{")

    def remaining(self, removed: set[int]) -> list[int]:
        return [it for it in self.lines if removed.isdisjoint((it, *self.parents[it]))]

    def without(self, removed: set[int]) -> "Config":
        return Config("".join(self.lines[it] for it in self.remaining(removed)))

    @cached_property
    def text(self) -> str:
        return "".join(f"{'    ' * (len(self.parents[n]) - 1 - (it == '}'))}{it}\n" for n, it in self.lines.items())


@dataclass(frozen=True)
class Request:
    client: str
    port: int
    method: str
    target: str
    headers: tuple[str, ...]
    body_bytes: int = 0
    oddity: str = field(default="", compare=False)

    def header(self, name: str) -> str:
        return next((it.partition(": ")[2] for it in self.headers if it.startswith(f"{name}:")), "")

    def __str__(self) -> str:
        return " | ".join([f"{self.client} {self.port} {self.method} {self.target} {self.body_bytes}", *self.headers])

    @staticmethod
    def parse(text: str) -> "Request":
        line, *headers = text.split(" | ")
        client, port, method, target, size = line.split()
        return Request(client, int(port), method, target, tuple(headers), int(size))


@dataclass(frozen=True)
class Case:
    name: str
    config: Config
    requests: list[Request]

    def __str__(self) -> str:
        return "".join(f"#> {it}\n" for it in self.requests) + self.config.text

    @staticmethod
    def parse(name: str, text: str) -> "Case":
        requests = [Request.parse(it) for it in re.findall(r"(?m)^#> (.*)", text)]
        return Case(name, Config(re.sub(r"(?m)^#.*", "", text)), requests)
