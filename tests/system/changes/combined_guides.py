#!/usr/bin/env python3
# tier: long
# area: changes
# summary: The manual's config examples, applied to one mesh in random order, remove no protection
# needs: root ip unshare nsenter
"""Applies the examples of the manual and of config-examples/ one after another, as a reader of several guides would.

Each must be refused, or keep every field of the Defaults and every protection. The protections come from a model of
the exported config in this file, not from Skein's comparison. The machine has no route to any other.
"""

import json
import random
import re
from collections import Counter
from collections.abc import Iterator
from typing import Any

import yaml
from harness.checks import check, confirm
from harness.machines import Bridge, Machine
from harness.meshes import Mesh
from harness.nodes import Node
from harness.paths import ROOT
from harness.sandbox import Sandbox, sandbox

SEEDS = (1, 2, 3)
LOGINS = {"api_key", "basic_auth", "ext_authz", "jwt", "oidc"}
BLOCK = re.compile(r"^```yaml\n(.*?)^```|<<'?EOF'?\n(.*?)^EOF", re.MULTILINE | re.DOTALL)
# These would hold back or refuse the examples that follow them.
SKIPPED_KINDS = {"RolloutPolicy"}

Resource = dict[str, Any]


def examples() -> Iterator[tuple[str, str]]:
    """The place and the text of each example that consists of resources."""
    pages = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
    texts = [(page, it[1] or it[2]) for page in pages for it in BLOCK.finditer(page.read_text())]
    texts += [(path, path.read_text()) for path in sorted((ROOT / "config-examples").rglob("*.yaml"))]
    for number, (path, text) in enumerate(texts):
        try:
            documents = [it for it in yaml.safe_load_all(text) if it]
        except yaml.YAMLError:
            continue
        kinds = {it.get("kind") if isinstance(it, dict) and "apiVersion" not in it else None for it in documents}
        if kinds and None not in kinds and not kinds & SKIPPED_KINDS:
            yield f"{path.relative_to(ROOT)} (example {number})", text


def field_paths(value: object, prefix: str = "") -> set[str]:
    if not isinstance(value, dict):
        return set()
    return {path for key, it in value.items() for path in {prefix + key, *field_paths(it, f"{prefix}{key}.")}}


def has_login(*levels: Resource) -> bool:
    filters = [it for level in levels for it in level.get("filters", [])]
    return any(kind in LOGINS and not settings.get("optional") for it in filters for kind, settings in it.items())


def name_of(resource: Resource, name: str = "") -> str:
    name = name or resource["name"]
    return name if "/" in name else f"{resource.get('namespace', 'default')}/{name}"


class Model:
    """What an exported config protects."""

    def __init__(self, resources: list[Resource]) -> None:
        defaults = next((it for it in resources if it["kind"] == "Defaults"), {})
        self.fields = field_paths(defaults) - {"kind", "schema", "name", "namespace", "edition"}
        self.fields -= {"bind_ipv6", "links_leave_root", "namespaces"}
        teams = {it["name"] for it in defaults.get("namespaces", []) if it.get("restricted", True)}
        listeners = [it for it in resources if it["kind"] == "Listener" and it["protocol"] == "http"]
        # For each domain, condition and upstream, the protections that every way to it has.
        self.ways: dict[str, set[str]] = {}
        self.plain_logins: set[str] = set()
        for host in (it for it in resources if it["kind"] == "VirtualHost"):
            domains = [it for it in host["domains"] if ".skein" not in it]
            serving = [it for it in listeners if self.serves(it, host, teams)]
            for listener in serving:
                for route in (it for it in host["routes"] if "to" in it and not it.get("skip_filters")):
                    found = {"TLS"} if "tls" in listener else set()
                    found |= {"a login"} if has_login(listener, host, route) else set()
                    for domain in domains:
                        way = f"{domain} {route.get('match', '')} to {route['to']} of {name_of(host)}"
                        self.ways[way] = self.ways.get(way, found) & found
                    is_implied = "listeners" not in host and not listener["bind"].startswith("127.")
                    if found == {"a login"} and is_implied and domains and any("tls" in it for it in serving):
                        self.plain_logins.add(f"{name_of(host)} on {name_of(listener)}")

    @staticmethod
    def serves(listener: Resource, host: Resource, teams: set[str]) -> bool:
        if "listeners" in host:
            return name_of(listener) in [name_of(host, it) for it in host["listeners"]]
        is_foreign = listener.get("namespace") in teams and listener.get("namespace") != host.get("namespace")
        return "redirect_to_https" not in listener and not is_foreign

    def losses_since(self, before: "Model") -> list[str]:
        lost = [f"the Defaults lose {it}" for it in sorted(before.fields - self.fields)]
        for way in sorted(before.ways.keys() & self.ways.keys()):
            lost += [f"{way} loses {it}" for it in sorted(before.ways[way] - self.ways[way])]
        new = self.plain_logins - before.plain_logins
        return lost + [f"{it} asks for credentials in plain text" for it in sorted(new)]


def apply(node: Node, text: str, *flags: str) -> str:
    """`applied`, or the kind of the error."""
    done = node.host.attempt("skein", "apply", "-f", "-", "-o", "json", "--timeout=60s", *flags, stdin=text)
    check(done.returncode in (0, 1, 3), f"apply exited with {done.returncode}: {done.stderr}")
    if done.stdout and json.loads(done.stdout).get("refused"):
        return "refused"
    if "in plain text" in done.stdout + done.stderr and done.returncode == 3:
        return "refused"
    return "applied" if done.returncode == 0 else "invalid here"


def follow(node: Node, seed: int, all_examples: list[tuple[str, str]], outcomes: Counter[str]) -> list[str]:
    """Returns what was lost."""
    generator, model, losses = random.Random(seed), Model([]), []
    for place, text in generator.sample(all_examples, len(all_examples)):
        flags = ["--merge"] if "apply --merge" in text and generator.random() < 0.5 else []
        outcome = apply(node, text, *flags)
        outcomes[outcome] += 1
        if outcome == "applied":
            before, model = model, Model(node.json("config", "export")["resources"])
            losses += [f"seed {seed}, {place}: {it}" for it in model.losses_since(before)]
    return losses


def main(box: Sandbox) -> None:
    all_examples, bridge = list(examples()), Bridge(box)
    confirm(len(all_examples) > 100, f"the manual has {len(all_examples)} examples")
    outcomes: Counter[str] = Counter()
    losses = []
    for seed in SEEDS:
        node = Node(Machine(bridge, seed), "--workers=1")
        Mesh([node]).init()
        if seed == SEEDS[0]:
            refused = [place for place, text in all_examples if apply(node, text, "--dry-run") == "refused"]
            check(not refused, f"an empty mesh refuses {refused}")
        losses += follow(node, seed, all_examples, outcomes)
        node.kill()
    check(not losses, "\n".join(losses))
    is_meaningful = outcomes["applied"] > outcomes["refused"] > len(SEEDS)
    confirm(is_meaningful, f"no example needs acceptance on an empty mesh, and none removes a protection: {outcomes}")


if __name__ == "__main__":
    with sandbox(isolated=True) as opened:
        main(opened)
