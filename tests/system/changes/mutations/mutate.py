"""Derives mutations from the types of a config's values. Nothing here names a field's meaning."""

import copy
import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import reduce
from operator import getitem
from typing import Any

from schema import Place, Schema, Tree

# Other values of the types that have a syntax. None of them makes a response depend on chance or on timing.
VALUES = {
    "AlpnName": ["h2", "http/1.1"],
    "Bind": [":8099"],
    "CallerPattern": ["*", "web"],
    "FlagCode": ["UF"],
    "IdentityPattern": ["*"],
    "Method": ["DELETE", "GET"],
    "Network": ["0.0.0.0/0", "198.51.100.0/24"],
    "PathText": ["/", "/other"],
    "Pattern": [".*", "other"],
    "Percent": [0, 100],
    "Size": ["1KiB", "64KiB", "8MiB"],
    "StatusRange": ["5xx", "4xx"],
    "Time": ["20s", "1h"],
    "Timestamp": ["2020-01-01T00:00:00Z"],
}


@dataclass(frozen=True)
class Mutation:
    resource: str
    place: Place
    value: Any

    @property
    def is_deletion(self) -> bool:
        return self.value is None

    def apply(self, config: list[Tree]) -> list[Tree]:
        config, path = copy.deepcopy(config), self.place.path
        parent = reduce(getitem, path[:-1], config)
        parent[path[-1]] = self.value
        if self.is_deletion:
            del parent[path[-1]]
            # An item goes with its only field, as a filter does.
            if not parent and isinstance(path[-2], int):
                del reduce(getitem, path[:-2], config)[path[-2]]
        return config

    def __str__(self) -> str:
        path = ".".join(map(str, self.place.path[1:]))
        return f"{self.resource} {path} " + ("deleted" if self.is_deletion else f"= {self.value}")


def mutations(schema: Schema, config: list[Tree], variables: Tree) -> Iterator[Mutation]:
    places = [it for it in schema.walk(config) if it.path[1] != "kind"]
    for place in places:
        resource = "{kind}/{name}".format_map(config[place.path[0]])
        for value in dict.fromkeys([None, *_other_values(place, places, variables)]):
            if value != place.value:
                yield Mutation(resource, place, value)


def _other_values(place: Place, places: list[Place], variables: Tree) -> list[Any]:
    value = place.value
    if isinstance(value, dict | list):
        return []
    if isinstance(value, bool):
        return [not value]
    if variable := re.fullmatch(r"\$(\w+)", str(value)):
        # An address only ever changes to that of another mock.
        return [f"{value}_2"] if f"{variable[1]}_2" in variables else []
    known = [it for name, node in place.types for it in VALUES.get(name, node.get("enum", []))]
    known += [node["const"] for _, node in place.types if "const" in node]
    if known:
        return known
    if not isinstance(value, str):
        return [1, value + 1]
    # A reference is valid only if it names something, as the same field does elsewhere.
    elsewhere = [it.value for it in places if it.field == place.field and isinstance(it.value, str)]
    return [f"{value}2", *[it for it in elsewhere if it != value][:1]]
