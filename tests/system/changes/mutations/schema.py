"""Walks a config along the JSON Schema. A field is named after its kind or definition, as in `RouteSpec.timeout`."""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import reduce
from operator import getitem
from typing import Any

Tree = dict[str, Any]
Steps = tuple[str | int, ...]


@dataclass(frozen=True)
class Place:
    """A value in a list of resources. The items of a list or map belong to the field that holds it."""

    path: Steps
    field: str
    value: Any
    # The schemas that the value may have, each with the name of its definition.
    types: list[tuple[str, Tree]]


class Schema:
    def __init__(self, root: Tree) -> None:
        self._definitions = root["$defs"]
        self._kinds = {it["properties"]["kind"]["const"]: it for it in root["oneOf"]}

    def fields(self) -> set[str]:
        def below(name: str, node: Any) -> Iterator[str]:
            if isinstance(node, dict):
                yield from (f"{name}.{it}" for it in node.get("properties", ()))
                node = list(node.values())
            for child in node if isinstance(node, list) else ():
                yield from below(name, child)

        return {it for name, node in (self._definitions | self._kinds).items() for it in below(name, node)}

    def walk(self, config: list[Tree]) -> Iterator[Place]:
        for index, resource in enumerate(config):
            kind = resource["kind"]
            for place in self._walk(Place((index,), kind, resource, [(kind, self._kinds[kind])])):
                if len(place.path) > 1:
                    yield place

    def remove_unknown(self, config: list[Tree]) -> list[str]:
        """Lets the sites run against an earlier build."""
        unknown = [it for it in self.walk(config) if not it.types]
        for place in unknown:
            del reduce(getitem, place.path[:-1], config)[place.path[-1]]
        return [it.field for it in unknown]

    def _walk(self, place: Place) -> Iterator[Place]:
        yield place
        if place.types and isinstance(place.value, dict | list):
            name, node = max(place.types, key=lambda it: _fit(it[1], place.value))
            for key in place.value if isinstance(place.value, dict) else range(len(place.value)):
                if "properties" in node:
                    field, child = f"{name}.{key}", node["properties"].get(key, False)
                else:
                    patterns = node.get("patternProperties", {}).values()
                    field, child = place.field, node.get("items") or node.get("additionalProperties")
                    child = child or next(iter(patterns), {})
                types = list(self._alternatives(name, child))
                yield from self._walk(Place((*place.path, key), field, place.value[key], types))

    def _alternatives(self, name: str, node: Tree | bool) -> Iterator[tuple[str, Tree]]:
        if isinstance(node, bool):
            yield from [(name, {})] if node else []
        elif "$ref" in node:
            name = node["$ref"].rpartition("/")[2]
            yield from self._alternatives(name, self._definitions[name])
        elif branches := node.get("oneOf") or node.get("anyOf"):
            for branch in branches:
                yield from self._alternatives(name, branch)
        else:
            yield name, node


def _fit(node: Tree, value: Tree | list[Any]) -> tuple[bool, int]:
    if isinstance(value, list):
        return "items" in node, 0
    known = sum(1 if it in node["properties"] else -1 for it in value) if "properties" in node else 0
    return "object" in node.get("type", ()), known
