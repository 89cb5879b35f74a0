"""Reads the cases, and turns them into config."""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from functools import reduce
from pathlib import Path
from string import Template
from typing import Any

import yaml

CASES = Path(__file__).with_name("cases")
MESH_WIDE_KINDS = ("Defaults", "RolloutPolicy", "Segment")

Tree = dict[str, Any]


@dataclass(frozen=True)
class Case:
    """README.md describes the fields."""

    name: str
    is_bad: bool
    config: Tree
    clients: Tree
    change: Tree
    accepted: tuple[str, ...] = ()
    warm_up: float = 10


def load() -> list[Case]:
    def read(name: str) -> Tree:
        return yaml.safe_load((CASES / f"{name}.yaml").read_text())

    sites, cases = read("sites"), []
    for group in ("harmless", "bad"):
        for name, fields in read(group).items():
            change, accepted = fields.pop("change"), tuple(fields.pop("accepted", ()))
            layers = [sites[it] for it in fields.pop("sites", ["shop"])]
            setting = reduce(merge, [*layers, fields])
            cases.append(Case(name, group == "bad", change=change, accepted=accepted, **setting))
    return cases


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
    return Template(value).substitute(variables) if isinstance(value, str) else value


def render(config: Tree, variables: Mapping[str, str]) -> str:
    documents = []
    for resource, fields in substitute(config, variables).items():
        kind, name = resource.split("/")
        namespace = "default" if kind in MESH_WIDE_KINDS else variables["namespace"]
        documents.append(json.dumps({"kind": kind, "namespace": namespace, "name": name, **fields}))
    return "\n---\n".join(documents)
