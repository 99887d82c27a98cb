"""Prints the public items of the crate pgherd for tests/released/library.rs, which explains the notation.

The argument is a directory with rustdoc's JSON of that crate and of its layers.
"""

import json
import re
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

Json = Any
TYPES = ("struct", "enum", "trait", "type_alias")
# Traits that a type must keep, and the names of their usual combinations.
TRAITS = {"Data": {"Clone", "Debug", "PartialEq"}, "Serde": {"Serialize", "Deserialize"}} | {
    name: {name}
    for name in ("Clone", "Copy", "Debug", "Default", "Display", "Eq", "FromStr", "Hash", "Ord", "Serialize")
}
# The names of other crates that library.rs has imported, or can reach by a path. Their other types are not checked.
IMPORTED = [
    "AbortOnDropHandle", "Arc", "AsyncRead", "AsyncWrite", "Box", "BTreeMap", "BTreeSet", "BufRead",
    "CancellationToken", "Clone", "Cow", "Deref", "Display", "Duration", "ExitCode", "Fn", "FnMut", "FnOnce", "From",
    "Future", "Into", "IntoIterator", "IpAddr", "Iterator", "Map", "Option", "OsString", "PartialEq", "Path", "PathBuf",
    "Result", "Send", "Sized", "SocketAddr", "String", "Sync", "Unpin", "Value", "Vec",
]
QUALIFIED = {
    "core::error::Error": "std::error::Error",
    "std::io::error::Error": "std::io::Error",
    "std::io::error::Result": "std::io::Result",
    "tokio_postgres::client::Client": "tokio_postgres::Client",
    "tokio_postgres::error::Error": "tokio_postgres::Error",
}
CRATES = {file.stem: json.loads(file.read_text()) for file in Path(sys.argv[1]).glob("pgherd*.json")}


@dataclass(frozen=True)
class Item:
    crate: str
    number: int

    def __getitem__(self, field: str) -> Json:
        return CRATES[self.crate]["index"][str(self.number)][field]

    def parts(self) -> tuple[str, Json]:
        return tagged(self["inner"])

    def all(self, numbers: Iterable[int | None]) -> list["Item"]:
        """The items that these numbers mean in this item's crate, without private and foreign ones."""
        found = []
        for number in numbers:
            place = CRATES[self.crate]["paths"].get(str(number))
            if number is not None and (not place or place["crate_id"] == 0):
                found.append(Item(self.crate, number))
            elif place and (*place["path"], place["kind"]) in DEFINITIONS:
                found.append(DEFINITIONS[*place["path"], place["kind"]])
        return [item for item in found if str(item.number) in CRATES[item.crate]["index"]]


DEFINITIONS = {
    (*place["path"], place["kind"]): Item(name, int(number))
    for name, crate in CRATES.items()
    for number, place in crate["paths"].items()
    if place["crate_id"] == 0
}


def tagged(value: Json) -> tuple[str, Json]:
    [(kind, inner)] = [(value, None)] if isinstance(value, str) else value.items()
    return kind, inner


def children(module: Item) -> Iterator[tuple[str, Item]]:
    for item in module.all(module.parts()[1]["items"]):
        kind, inner = item.parts()
        if kind == "use":
            for target in item.all([inner["id"]]):
                yield from children(target) if inner["is_glob"] else [(inner["name"], target)]
        elif item["name"]:
            yield item["name"], item


def modules(path: str, module: Item) -> Iterator[tuple[str, list[tuple[str, Item]]]]:
    items = sorted(children(module), key=lambda child: child[0])
    yield path, [(name, item) for name, item in items if item.parts()[0] != "module"]
    for name, item in items:
        if item.parts()[0] == "module":
            yield from modules(f"{path}::{name}", item)


MODULES = list(modules("pgherd", Item("pgherd", CRATES["pgherd"]["root"])))
# The first path of each item.
HOMES = {item: (path, name) for path, items in reversed(MODULES) for name, item in items}
NAMESAKES = Counter([name for _, name in HOMES.values()] + IMPORTED)


def short_name(item: Item) -> str:
    path, name = HOMES[item]
    return name if NAMESAKES[name] == 1 else f"{path}::{name}".removeprefix("pgherd::")


class Signature:
    """Writes the types of one item. Each lifetime is inferred or `'static`, and a type without a path is `_`."""

    def __init__(self, item: Item) -> None:
        self.item = item
        self.parameters: dict[str, list[Json]] = {}

    def types(self, values: Iterable[Json]) -> str:
        return ", ".join(map(self.type, values))

    def type(self, value: Json) -> str:
        kind, inner = tagged(value)
        match kind:
            case "primitive":
                return str(inner).replace("never", "_")
            case "generic":
                return "It" if inner == "Self" else str(inner) if inner in self.parameters else "_"
            case "resolved_path":
                return self.path(inner)
            case "borrowed_ref":
                return ("&mut " if inner["is_mutable"] else "&") + self.type(inner["type"])
            case "tuple":
                return f"({self.types(inner)})"
            case "slice":
                return f"[{self.type(inner)}]"
            case "array":
                return f"[{self.type(inner['type'])}; {inner['len']}]"
            case "dyn_trait":
                traits = [self.path(bound["trait"]) for bound in inner["traits"]]
                return "_" if "_" in traits else f"(dyn {' + '.join(traits)})"
            case "qualified_path" if self.type(inner["self_type"]) != "_":
                return f"{self.type(inner['self_type'])}::{inner['name']}"
        return "_"

    def path(self, path: Json) -> str:
        whole = "::".join(CRATES[self.item.crate]["paths"][str(path["id"])]["path"])
        if whole.startswith("pgherd"):
            name = next((short_name(item) for item in self.item.all([path["id"]]) if item in HOMES), "_")
        else:
            name = QUALIFIED.get(whole, "") or next((name for name in IMPORTED if whole.endswith(f"::{name}")), "_")
        if name == "_" or not path["args"]:
            return name
        kind, inner = tagged(path["args"])
        if kind == "parenthesized":
            return f"{name}({self.types(inner['inputs'])}){self.result(inner['output'])}"
        values = [self.type(value["type"]) for value in inner["args"] if "type" in value]
        values += [f"{it['name']} = {self.type(it['binding']['equality']['type'])}" for it in inner["constraints"]]
        return f"{name}<{', '.join(values)}>" if values else name

    def result(self, value: Json) -> str:
        return f" -> {self.type(value)}" if value else ""

    def bound(self, bound: Json) -> str:
        kind, inner = tagged(bound)
        if kind != "trait_bound":
            return "'static"
        text = ("?" if inner["modifier"] == "maybe" else "") + self.path(inner["trait"])
        return text if text.startswith("Fn") else text.replace("&", "&'static ")

    def argument(self, value: Json) -> str:
        """Each `impl Trait` becomes a parameter."""
        def named(part: Json) -> Json:
            if "impl_trait" not in part:
                return part
            name = f"T{len(self.parameters)}"
            self.parameters[name] = part["impl_trait"]
            return {"generic": name}

        return self.type(json.loads(json.dumps(value), object_hook=named))

    def function(self, inner: Json) -> str:
        for parameter in inner["generics"]["params"]:
            if "type" in parameter["kind"] and not parameter["kind"]["type"]["is_synthetic"]:
                self.parameters[parameter["name"]] = list(parameter["kind"]["type"]["bounds"])
        for kind, predicate in map(tagged, inner["generics"]["where_predicates"]):
            if kind == "bound_predicate":
                self.parameters.get(predicate["type"].get("generic"), []).extend(predicate["bounds"])
        arguments = ", ".join(self.argument(value) for _, value in inner["sig"]["inputs"])
        bounds = [f"{name}: {' + '.join(map(self.bound, it))}".rstrip(": ") for name, it in self.parameters.items()]
        output, awaited = inner["sig"]["output"], future_output(inner["sig"]["output"])
        end = ".await" * bool(awaited or inner["header"]["is_async"]) + self.result(awaited or output)
        return f"[{', '.join(bounds)}]" * bool(bounds) + f"({arguments}){end}"


def future_output(value: Json) -> Json:
    """The output of `impl Future` or `Pin<Box<dyn Future>>`."""
    match value:
        case {"resolved_path": {"path": path, "args": {"angle_bracketed": {"args": [{"type": inner}]}}}}:
            return future_output(inner) if path.endswith(("Pin", "Box")) else None
        case {"impl_trait": [{"trait_bound": {"trait": it}}, *_]} | {"dyn_trait": {"traits": [{"trait": it}, *_]}}:
            if it["path"].endswith("Future"):
                return it["args"]["angle_bracketed"]["constraints"][0]["binding"]["equality"]["type"]
    return None


def members(items: Iterable[tuple[str, Item]]) -> Iterator[str]:
    for name, item in items:
        kind, inner = item.parts()
        if kind == "function":
            signature = Signature(item).function(inner)
            # A bound cannot be inferred, so a function with `_` in one is left out.
            if not re.match(r"\[.*\b_\b.*\]\(", signature):
                yield name + signature
        elif kind in ("constant", "static", "assoc_const"):
            yield name + Signature(item).result(inner["type"])


def fields(item: Item) -> list[str]:
    kind, inner = tagged(item.parts()[1]["kind"])
    found = item.all(inner if kind == "tuple" else inner["fields"] if inner else [])
    return ["r#" * (it["name"] == "type") + f"{it['name']}: {Signature(it).type(it.parts()[1])}" for it in found]


def variant(item: Item) -> str:
    payload = ", ".join(fields(item))
    return str(item["name"]) + f" {{ {payload} }}" * bool(payload)


def sections(item: Item) -> dict[str, Iterable[str]]:
    kind, inner = item.parts()
    if kind == "trait":
        return {"items": members((it["name"], it) for it in item.all(inner["items"]))}
    blocks = [block.parts()[1] for block in item.all(inner.get("impls", []))]
    traits = {block["trait"]["path"].split("::")[-1] for block in blocks if block["trait"]}
    kept = []
    for name, parts in TRAITS.items():
        if parts <= traits:
            kept.append(name)
            traits -= parts
    own = item.all(number for block in blocks if not block["trait"] for number in block["items"])
    return {
        "is": kept,
        "fields": fields(item) if kind == "struct" else [],
        "variants": map(variant, item.all(inner.get("variants", []))),
        "items": members((it["name"], it) for it in own),
    }


def write(words: list[str]) -> None:
    lines = [words[0]]
    for word in words[1:]:
        if len(lines[-1]) + len(word.rstrip()) > 120:
            lines.append("  ")
        lines[-1] += word
    print("\n".join(map(str.rstrip, lines)))


def listed(start: str, entries: Iterable[str], end: str) -> list[str]:
    text = ", \n".join(entries)
    return (start + text + end).split("\n") if text else []


def write_entry(head: str, parts: dict[str, Iterable[str]]) -> None:
    if words := [word for name, entries in parts.items() for word in listed(f"{name}(", entries, ") ")]:
        write([f"{head}: ", *words[:-1], words[-1].rstrip() + ");"])


def main() -> None:
    for path, items in MODULES:
        own = [(name, item) for name, item in items if HOMES[item] == (path, name)]
        types = [(name, item) for name, item in own if item.parts()[0] in TYPES]
        imports = [name + " as _" * (short_name(item) != name) for name, item in types]
        imports += [f"{name} as _" for name, item in items if (name, item) not in own]
        if imports or not items:
            write(listed(f"use {path}::{{", imports or ["self as _"], "};"))
        write_entry(f"of_module!({path}", {"items": members(own)})
        for _, item in types:
            kind, inner = item.parts()
            parameters = [parameter["kind"].get("type") for parameter in inner["generics"]["params"]]
            # `()` meets no bound, so only the path of such a type is checked.
            if any(parameter and parameter["bounds"] for parameter in parameters):
                continue
            values = ", ".join("()" if parameter else "'static" for parameter in parameters)
            name = short_name(item) + f"<{values}>" * bool(values)
            write_entry(f"of_trait!({name}" if kind == "trait" else f"of_type!({name}", sections(item))


main()
