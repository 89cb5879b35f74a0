"""The programs with which docs/store/from-code.md follows a Service's keys."""

import json

from .checks import check_equal, until
from .hosts import Host, Process
from .manual import code_blocks
from .paths import TOOLS

# Each program's file, and the expression with which it reads its address.
PROGRAMS = {
    "python": ("follow.py", 'os.environ["SKEIN_KEYS_URL"]'),
    "node": ("follow.mjs", "process.env.SKEIN_KEYS_URL"),
    "go": ("follow.go", 'os.Getenv("SKEIN_KEYS_URL")'),
}


def guide_block(marker: str, replacements: dict[str, str] | None = None) -> str:
    """The only code block of the page that contains `marker`."""
    blocks = [it for it in code_blocks("store/from-code.md", replacements or {}) if marker in it]
    check_equal(f"the number of blocks with {marker}", len(blocks), 1)
    return blocks[0]


def start_follower(host: Host, language: str, service: str, *flags: str) -> Process:
    """Runs the page's program under `skein run`."""
    name, marker = PROGRAMS[language]
    source = host.write(name, guide_block(marker))
    command: list[object] = [{"python": "python3"}.get(language, language), source]
    if language == "go":
        command = [host.home / "follow"]
        settings = {"GO111MODULE": "off", "GOCACHE": str(TOOLS / "go-cache")}
        host.run("/usr/bin/go", "build", "-o", *command, source, env=settings, seconds=600)
    return host.start(f"follow-{language}", "skein", "run", service, *flags, "--", *command)


def printed_configs(follower: Process) -> list[dict[str, object]]:
    return [json.loads(line) for line in follower.output().split("\n")[:-1]]


def wait_for_config(follower: Process, config: dict[str, object]) -> None:
    until(f"{follower.name} ends with {config}", lambda: printed_configs(follower)[-1:] == [config])
