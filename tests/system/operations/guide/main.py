#!/usr/bin/env python3
# tier: long
# area: operations proxy services store tls changes compat
# summary: The pages of docs/guide in order on one mesh, as an ordinary user with sudo, and then their Undo sections
# needs: root ip nft unshare nsenter setpriv curl openssl etcdctl pebble prometheus apt dpkg-deb
# needs: /usr/bin/python3=apt:python3 sudo=apt:sudo scp=apt:openssh-client jq=apt:jq cargo git
# takes: 9m
# timeout: 60m
"""Follows the guide as its reader would, checks that everything still works at the end, and undoes it in reverse.

    tests/system/run guide                       all pages
    tests/system/run guide site.md routing.md    only these, after the pages that they build on

The check prints each command with its real output. A page is read like this:

- A `console` block has commands after prompts such as `laptop$ `, or `m1, m2$ ` for one machine after the other.
  They run on a terminal, in one shell for each machine, and must succeed. If the page shows output, it must be all
  that the terminal shows. `…` stands for any text within a line, or on a line of its own for any lines.
- The reader pastes the latest token for `skein1_…`, answers a question as the output shows (`… [y/N] y`), and
  presses Ctrl-C where the output ends with the line `^C`.
- A block whose first line is a comment such as `# m1, m2: /etc/shop.conf` is a file, which is written there. The
  comment may follow a `#!` line. Other blocks are illustrations, and must not be shell commands.

A page that needs more has an entry in the PAGES of a module: see `Page` in world.py.

upgrade.md needs a binary of the latest release, which tests/compat/release builds unless SKEIN_PREVIOUS names one.
"""

import sys

import mesh_pages
import site_pages
import store_pages
import upgrade_page
from harness.checks import check, passed
from harness.sandbox import sandbox
from pages import GUIDE
from reader import Reader
from world import Page, World

ORDER = """
install.md concepts.md three-machines.md
site.md routing.md filters.md services.md deploy.md
keys.md from-code.md locks.md guarantees.md logins.md monitoring.md backups.md
machines.md upgrade.md lost-quorum.md troubleshooting.md limits.md
""".split()
CREATE_THE_MESH = ["install.md", "three-machines.md"]
PAGES = mesh_pages.PAGES | site_pages.PAGES | store_pages.PAGES | upgrade_page.PAGES


def choose_pages(arguments: list[str]) -> list[str]:
    chosen = {it.rpartition("/")[2].removesuffix(".md") + ".md" for it in arguments}
    present = {str(it.relative_to(GUIDE)) for it in GUIDE.rglob("*.md")}
    check(not (unknown := (present | chosen | set(PAGES)) - set(ORDER)), f"ORDER lacks {', '.join(sorted(unknown))}")
    for name in reversed(ORDER):
        if name in chosen:
            chosen.update(PAGES.get(name, Page()).builds_on)
    names = [it for it in ORDER if not chosen or it in chosen or it in CREATE_THE_MESH]
    check(not (missing := set(names) - present), f"docs/guide lacks {', '.join(sorted(missing))}")
    return names


def follow(reader: Reader) -> None:
    print(f"--- {reader.name}", flush=True)
    reader.follow(reader.steps)
    if reader.page.verify:
        reader.page.verify(reader.world)
    passed(f"the commands of {reader.name} work")


def undo(reader: Reader) -> None:
    print(f"--- {reader.name}: Undo", flush=True)
    reader.follow(reader.undo)
    if reader.page.verify_undone:
        reader.page.verify_undone(reader.world)
    passed(f"{reader.name} is undone")


def main() -> None:
    names = choose_pages(sys.argv[1:])
    if "upgrade.md" in names:
        # Before the isolation, because a build needs the network.
        upgrade_page.find_release()
    with sandbox(isolated=True) as box:
        world = World(box)
        readers = [Reader(world, name, PAGES.get(name, Page())) for name in names]
        for reader in readers:
            if reader.page.prepare:
                reader.page.prepare(world)
            if reader.page.starts_undone:
                undo(reader)
            follow(reader)
        world.fire_timers()
        for reader in readers:
            if reader.page.verify:
                reader.page.verify(world)
                passed(f"what {reader.name} set up still works")
        for reader in reversed([it for it in readers if it.undo]):
            undo(reader)
            if reader.page.starts_undone:
                follow(reader)


if __name__ == "__main__":
    main()
