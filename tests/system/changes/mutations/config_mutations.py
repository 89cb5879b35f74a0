#!/usr/bin/env python3
# tier: ci
# area: changes
# summary: Mutates each config field, and compares the predicted impact with what clients and upstreams see
# needs: root ip unshare openssl python:yaml python:grpc socat=apt:socat wat2wasm=apt:wabt
# takes: 80s
# timeout: 20m
"""The mutation test of the impact. README.md describes it."""

import argparse
import json
from collections import Counter
from collections.abc import Iterator
from fnmatch import fnmatch
from pathlib import Path

import mocks
import rules
import yaml
from control import Control, Invalid
from exchanges import QUICK_TIMEOUT_SECONDS, TIMEOUT_SECONDS, Client, Exchange, Request
from harness.checks import check, until
from harness.sandbox import sandbox
from mutate import Mutation, mutations
from schema import Schema, Tree

KINDS_WITHOUT_NODES = ("Authorization", "Defaults", "Plugin", "RolloutPolicy", "Secret", "Segment", "Settings")
# The fields that no site has to use.
EXCUSED = {
    "*.kind": "another kind is another resource",
    "*.schema": "it has one valid value",
    "KeyPolicy.*": "it reaches no proxy",
    "KeyHistorySpec.*": "it reaches no proxy",
    **{f"{it}.nodes": "it is invalid" for it in KINDS_WITHOUT_NODES},
    "ListenerTlsFields.acme": "certificates arrive in the background; Defaults.acme has the same fields",
}
METADATA = {"namespace": "default", "owner": "git", "labels": {"team": "a"}, "annotations": {"ticket": "a"}}


class Site:
    """A small config and its requests. The node runs one site at a time."""

    def __init__(self, name: str, config: list[Tree], client: Client, control: Control) -> None:
        self.name, self.config, self.client, self.control = name, config, client, control

    def run(self, groups: list[list[Mutation]], counts: Counter[str]) -> Iterator[str]:
        """Tries the first valid mutation of each group, and yields the violations."""
        self.control.clear()
        before = self._restore()
        # All predictions come first, so that the sample has only the traffic of the original config.
        predictions = [it for group in groups if (it := self._predict(group, counts))]
        self._compare_with_command(predictions)
        for mutation, impact in predictions:
            after = self._observe(mutation, QUICK_TIMEOUT_SECONDS)
            if any(rules.violations(mutation, impact, before, after)):
                # The machine may have stalled, or the previous mutation left state such as an empty token bucket.
                self._restore(before)
                after = self._observe(mutation, TIMEOUT_SECONDS)
            counts.update(rules.premises(mutation, before, after))
            for violation in rules.violations(mutation, impact, before, after):
                yield f"{self.name}: {mutation}: {violation}"

    def _restore(self, earlier: list[Exchange] | None = None) -> list[Exchange]:
        def repeats() -> list[Exchange]:
            first, second = earlier or self.client.baseline(), self.client.baseline()
            check(first == second, f"it is not repeatable: {rules.difference(first, second)}")
            return second

        self.control.apply(self.config)
        return until(f"the site {self.name} works", repeats)

    def _observe(self, mutation: Mutation, timeout: int) -> list[Exchange]:
        self.control.apply(mutation.apply(self.config))
        return self.client.send_all(timeout)

    def _predict(self, group: list[Mutation], counts: Counter[str]) -> tuple[Mutation, Tree] | None:
        for mutation in group:
            counts["tried"] += 1
            try:
                if impact := self.control.dry_run(mutation.apply(self.config)):
                    return mutation, impact
                counts["equal to the original"] += 1
            except Invalid:
                counts["refused as invalid"] += 1
        return None

    def _compare_with_command(self, predictions: list[tuple[Mutation, Tree]]) -> None:
        """The rules read JSON, so check once for each combination of sections that the text agrees."""
        for mutation, impact in predictions:
            (index, field, *_), sections = mutation.place.path, rules.sections(impact)
            if field not in ("name", "namespace") and sections not in self.control.printed:
                self.control.printed.add(sections)
                text = self.control.dry_run_text(mutation.apply(self.config)[index])
                check(("no difference" in text) != bool(sections), f"{mutation} has {sections}, but prints:\n{text}")


def load(schema: Schema) -> Tree:
    sites = yaml.safe_load(Path(__file__).with_name("sites.yaml").read_text())
    shared, used = sites.pop("shared"), set()
    for site in sites.values():
        documents = []
        for resource, fields in (shared | site["config"]).items():
            kind, name = resource.split("/")
            # A dry run does not compare secret values, so a new label would count as a new value.
            metadata = {} if fields.keys() & {"values", "private_key"} else METADATA
            documents.append({"kind": kind, "name": name} | metadata | fields)
        # The copy separates the values that YAML aliases share.
        site["config"] = json.loads(json.dumps(documents))
        for name in schema.remove_unknown(site["config"]):
            print(f"this binary has no field {name}")
        used |= {it.field for it in schema.walk(site["config"])}
    unused = sorted(it for it in schema.fields() - used if not any(fnmatch(it, excuse) for excuse in EXCUSED))
    check(not unused, f"no site uses {', '.join(unused)}; add each to sites.yaml, with a request that it affects")
    print(f"the sites use {len(used)} of {len(schema.fields())} fields")
    return sites


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("sites", nargs="*", metavar="SITE", help="default: all")
    parser.add_argument("--all", action="store_true", help="try every variant, wherever a field occurs")
    options = parser.parse_args()
    with sandbox(isolated=True) as box:
        schema = Schema(json.loads(box.skein("config", "schema")))
        sites, variables = load(schema), mocks.start(box)
        check(set(options.sites) <= set(sites), f"the sites are {', '.join(sites)}")
        control, counts, covered = Control(box, variables), Counter(), set()
        for name, site in sites.items():
            groups = {}
            for number, it in enumerate(mutations(schema, site["config"], variables)):
                key = number if options.all else (it.place.field, it.is_deletion)
                if options.all or key not in covered or it.place.field in site.get("again", ()):
                    groups.setdefault(key, []).append(it)
            covered |= set(groups)
            if options.sites and name not in options.sites:
                continue
            client = Client(box.home, [Request(**it) for it in mocks.substitute(site["requests"], variables)])
            for violation in Site(name, site["config"], client, control).run(list(groups.values()), counts):
                counts["violations"] += 1
                print(violation, flush=True)
        print("mutations:", ", ".join(f"{count} {what}" for what, count in counts.items()))
        for premise in () if options.sites else rules.PREMISES:
            check(counts[premise], f"no mutation counts as {premise!r}, so a rule was not tested")
        check(not counts["violations"], f"the impact was wrong {counts['violations']} times")


if __name__ == "__main__":
    main()
