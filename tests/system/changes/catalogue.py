"""Reads the cases, and turns them into config."""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import reduce
from pathlib import Path
from string import Template
from typing import Any

import yaml

CASES = Path(__file__).with_name("cases")
SETS = {"main": CASES, "blind": CASES / "blind"}
MESH_WIDE_KINDS = ("Defaults", "RolloutPolicy", "Segment")

Tree = dict[str, Any]


@dataclass(frozen=True)
class Case:
    """README.md describes the fields."""

    name: str
    is_bad: bool
    is_blind: bool
    config: Tree
    clients: Tree
    change: Tree
    backends: Tree = field(default_factory=dict)
    files: Tree = field(default_factory=dict)
    instances: Tree = field(default_factory=dict)
    accept: Sequence[str] = ()
    accepted: Sequence[str] = ()
    warm_up: float = 10
    watch: float = 0
    needs_sample: bool = False
    known_miss: Tree = field(default_factory=dict)

    def subjects(self) -> set[str]:
        """The kinds and the filters that the change adds, edits or removes."""
        found = set()
        for resource, patch in self.change.items():
            before = self.config.get(resource)
            if (after := merge(before, patch)) != before:
                found.add(resource.split("/")[0])
                found.update(name for name, _ in set(_filters(before)) ^ set(_filters(after)))
        return found


def load(case_set: str) -> list[Case]:
    def read(name: str) -> Tree:
        return yaml.safe_load((SETS[case_set] / f"{name}.yaml").read_text()) or {}

    sites, cases = read("sites"), []
    for group in ("harmless", "bad"):
        for name, fields in read(group).items():
            change = fields.pop("change")
            layers = [sites[it] for it in fields.pop("sites", list(sites)[:1])]
            setting = reduce(merge, [*layers, fields])
            cases.append(Case(name, group == "bad", case_set == "blind", change=change, **setting))
    return cases


def gaps(cases: Sequence[Case], schema: Tree) -> Iterator[str]:
    """Each kind and each filter of the schema needs a bad and a harmless change."""
    # A KeyPolicy reaches no proxy, so a roll-out has nothing to judge.
    subjects = {it["properties"]["kind"]["const"] for it in schema["oneOf"]} - {"KeyPolicy"}
    subjects |= set(schema["$defs"]["FilterSpec"]["properties"]) - {"name"}
    for group, is_bad in (("bad", True), ("harmless", False)):
        missing = subjects.difference(*(it.subjects() for it in cases if it.is_bad == is_bad))
        yield from (f"{group}.yaml has no change to {it}" for it in sorted(missing))


def merge(target: Any, patch: Any) -> Any:
    """JSON Merge Patch (RFC 7396)."""
    if not isinstance(patch, dict):
        return patch
    target = target if isinstance(target, dict) else {}
    merged = target | {key: merge(target.get(key), value) for key, value in patch.items()}
    return {key: value for key, value in merged.items() if value is not None}


def substitute(value: Any, variables: Mapping[str, str]) -> Any:
    if isinstance(value, dict):
        return {key: substitute(it, variables) for key, it in value.items()}
    if isinstance(value, list):
        return [substitute(it, variables) for it in value]
    if isinstance(value, str) and re.fullmatch(r"\$port_\w+", value):
        return int(variables[value[1:]])
    return Template(value).substitute(variables) if isinstance(value, str) else value


def render(config: Tree, variables: Mapping[str, str]) -> str:
    documents = []
    for resource, fields in substitute(config, variables).items():
        kind, name = resource.split("/")
        namespace = "default" if kind in MESH_WIDE_KINDS else variables["namespace"]
        documents.append(json.dumps({"kind": kind, "namespace": namespace, "name": name, **fields}))
    return "\n---\n".join(documents)


def _filters(resource: Tree | None) -> Iterator[tuple[str, str]]:
    for owner in [resource, *resource.get("routes", ())] if resource else ():
        for entry in owner.get("filters", ()):
            yield from ((name, json.dumps(it, sort_keys=True)) for name, it in entry.items())
