#!/usr/bin/env python3
# tier: long
# area: operations
# summary: For each of a table of faults, doctor, the matching command and the dashboard name its cause and no other
# needs: root ip unshare nsenter nft cc curl openssl faketime chromium chromedriver dnsmasq=apt:dnsmasq-base python:grpc
# takes: 6m
# timeout: 40m
"""Causes the faults of cause_table.py in the drill's mesh, and reads what an operator would read.

The commands run on a workstation that has a login and reaches every server. The dashboard is that of `skein ui`, in
Chromium. The check continues after a miss, and fails at its end.
"""

import argparse
import contextlib
import functools
import json
import re
import time

from cause_table import CAUSES, Row, batches, prepare
from clients import PAUSE_SECONDS, get
from harness.browser import Browser
from harness.checks import check, passed, until
from harness.sandbox import sandbox
from harness.traffic import Traffic
from testbed import Testbed


class Operator:
    """Reads each place once for all the faults of a batch."""

    def __init__(self, bed: Testbed) -> None:
        self.box = bed.box
        self.box.skein("login", bed.n1.token("admin"), "--context=operator")
        self.flags = "--context=operator", "--timeout=10s"
        ui = self.box.start("ui", "skein", "ui", "--no-open", "-o", "json", *self.flags)
        until("skein ui prints its URL", lambda: ui.output().rstrip().endswith("}"))
        self.url = json.loads(ui.output())["url"]
        self.browser = Browser(self.box, None)

    def problems(self) -> list[str]:
        done = self.box.attempt("skein", "doctor", "-o", "json", *self.flags)
        check('"problems"' in done.stdout, f"doctor failed: {done.stdout}{done.stderr}")
        return [f"{it['subject']}: {it['message']}; {it['remedy']}" for it in json.loads(done.stdout)["problems"]]

    def command(self, line: str) -> list[str]:
        """Its lines, each with the indented ones that follow it."""
        done = self.box.attempt("skein", *line.split(), *self.flags)
        return re.split(r"\n(?! )", done.stdout + done.stderr)

    def page(self, name: str) -> list[str]:
        self.browser.open(self.url + name)
        code = "return [...document.querySelectorAll('#app :is(tbody tr, .problems li)')].map((it) => it.innerText)"
        rows = until(f"the page {name} has rows", lambda: self.browser.script(code), 30)
        # Older failed requests belong to earlier faults.
        return rows[:3] if name.startswith("errors") else rows

    def misses(self, rows: list[Row]) -> dict[str, list[str]]:
        """By the title of each row, what each place has got wrong."""
        problems, command, page = self.problems(), functools.cache(self.command), functools.cache(self.page)

        def places(row: Row) -> dict[str, list[str]]:
            pages = {f"the page {it}": page(it) for it in ("overview", "doctor", *row.pages)}
            return {"doctor": problems, f"`skein {row.command}`": command(row.command), **pages}

        return {row.title: [f"{at} {it}" for at, all in places(row).items() if (it := miss(row, all))] for row in rows}


def miss(row: Row, entries: list[str]) -> str:
    text = " | ".join(dict.fromkeys(it for it in entries if re.search(row.subject, it)))
    named = {cause for cause, words in CAUSES.items() if re.search(words, text, re.IGNORECASE)}
    if named != {row.cause}:
        return f"names {sorted(named) or 'no cause'}: {text[:600]!r}"
    return f"lacks {row.detail}: {text[:600]!r}" if not re.search(row.detail, text) else ""


def run(operator: Operator, rows: list[Row], patience: float) -> list[str]:
    """Returns the titles of the rows that were missed."""
    with contextlib.ExitStack() as faults:
        for row in rows:
            faults.enter_context(row.fault)
        deadline = time.monotonic() + patience
        while True:
            misses = until("every place responds", lambda: operator.misses(rows))
            if not any(misses.values()) or time.monotonic() > deadline:
                break
            time.sleep(2)
    for row in rows:
        if misses[row.title]:
            print(f"MISS: {row.title} ({row.cause})", *misses[row.title], sep="\n    ", flush=True)
        else:
            passed(f"{row.title}: {row.cause}")
    return [title for title, it in misses.items() if it]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--patience", type=float, default=120, help="seconds until a cause must show")
    parser.add_argument("--only", default="", help="only the batches whose name matches this expression")
    options = parser.parse_args()
    with sandbox(isolated=True) as box:
        bed = Testbed(box)
        bed.start()
        for host in prepare(bed):
            box.cleanup.callback(Traffic(host, functools.partial(get, bed.n1.ip, host), PAUSE_SECONDS).stop)
        operator, missed, count = Operator(bed), [], 0
        for name, rows in batches(bed).items():
            if re.search(options.only, name):
                until("doctor finds no problem", lambda: check(not (it := operator.problems()), str(it)) is None, 240)
                print(f"== {name}", flush=True)
                missed += run(operator, rows, options.patience)
                count += len(rows)
        print(f"{count} faults, {len(missed)} misses", flush=True)
        check(count and not missed, f"missed: {'; '.join(missed)}")


if __name__ == "__main__":
    main()
