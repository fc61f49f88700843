"""The values schema of charts/conclave-cluster agrees with the custom resources that the chart writes.

Fields, types, ranges and enums must be equal. The chart may leave a length or a pattern to the API server.
"""

import json
import re
import unittest
from collections.abc import Iterator

from control_plane import definitions
from pods import ROOT, Manifest

VALUES = json.loads((ROOT / "charts/conclave-cluster/values.schema.json").read_text())
SPECS = {
    crd["spec"]["names"]["kind"]: crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"]
    for crd in definitions()
}
# These values map a user's name to a field of its ConclaveUser.
USER_FIELDS = {
    "users": "permissions",
    "passwordSecrets": "passwordSecret",
    "serviceAccounts": "serviceAccounts",
    "secretNamespaces": "secretNamespaces",
    "zookeeperAccess": "zookeeper",
}
# The chart counts only the five fields of a schedule.
LOOSER_PATTERNS = {"backup.schedule"}

Pair = tuple[str, Manifest, Manifest]


def resolve(schema: Manifest) -> Manifest:
    if "$ref" not in schema:
        return schema

    target = VALUES
    for step in schema["$ref"].split("/")[1:]:
        target = target[step]
    return target


def fields_of(kind: str, *set_by_chart: str) -> Manifest:
    return {name: field for name, field in SPECS[kind]["properties"].items() if name not in set_by_chart}


def top_level_pairs() -> Iterator[Pair]:
    values = VALUES["properties"]
    for name, field in fields_of("ConclaveCluster", "bootstrap").items():
        yield name, values[name], field
    for name, field in SPECS["ConclaveCluster"]["properties"]["bootstrap"]["properties"].items():
        yield name, values[name], field
    yield "backup", values["backup"], {"type": "object", "properties": fields_of("ConclaveBackupSchedule", "cluster")}

    value_of = {field: value for value, field in USER_FIELDS.items()}
    for name, field in fields_of("ConclaveUser", "cluster", "userName").items():
        yield f"{value_of[name]}.*", values[value_of[name]]["additionalProperties"], field


def pairs_below(path: str, value: Manifest, field: Manifest) -> Iterator[Pair]:
    """Yields the schema of each value, with that of the field that it sets."""
    value = resolve(value)
    yield path, value, field

    for name, child in value.get("properties", {}).items():
        yield from pairs_below(f"{path}.{name}", child, field.get("properties", {}).get(name, {}))
    for keyword in ["items", "additionalProperties"]:
        if isinstance(value.get(keyword), dict):
            yield from pairs_below(f"{path}.*", value[keyword], field.get(keyword, {}))


def choices(schema: Manifest) -> set[object] | None:
    """Returns the values of an enum, or of a pattern that lists words. An empty value leaves the field unset."""
    if "enum" in schema:
        return set(schema["enum"]) - {"", None}
    words = re.fullmatch(r"\^\(([\w|]+)\)\$", schema.get("pattern", ""))
    return set(words[1].split("|")) if words else None


def plain_pattern(pattern: str) -> str:
    """Removes the option of an empty value, and spells a dot in one way."""
    return re.sub(r"^\^\((.*)\)\?\$$", r"^\1$", pattern).replace("[.]", r"\.")


class Schema(unittest.TestCase):
    def test_values_agree_with_the_custom_resources(self) -> None:
        pairs = [pair for top in top_level_pairs() for pair in pairs_below(*top)]
        self.assertGreater(len(pairs), 100)

        for path, value, field in pairs:
            with self.subTest(path):
                self.check_shape(value, field)
                self.check_allowed_values(value, field)
                if "pattern" in value and "pattern" in field and path not in LOOSER_PATTERNS:
                    self.assertEqual(plain_pattern(value["pattern"]), plain_pattern(field["pattern"]))

    def check_shape(self, value: Manifest, field: Manifest) -> None:
        self.assertEqual(value["type"], "string" if field.get("x-kubernetes-int-or-string") else field.get("type"))
        if "properties" in value:
            self.assertEqual(set(value["properties"]), set(field["properties"]))
        for keyword in value.keys() & {"minLength", "maxLength", "minItems", "maxItems"}:
            self.assertEqual(value[keyword], field.get(keyword), keyword)

    def check_allowed_values(self, value: Manifest, field: Manifest) -> None:
        listed = choices(value)
        if listed and value["type"] == "integer":
            # A validation rule of the resource excludes the numbers that are not listed.
            self.assertEqual((min(listed), max(listed)), (field["minimum"], field["maximum"]))
        elif listed and not choices(field):
            for choice in listed:
                self.assertRegex(choice, field["pattern"])
        else:
            self.assertEqual(listed, choices(field))
            for keyword in ["minimum", "maximum"]:
                self.assertEqual(value.get(keyword), field.get(keyword), keyword)
