"""Reads the code blocks and markers of a page, and merges fragments of configurations."""

import json
import re
import textwrap
from dataclasses import dataclass, field

MARKERS = {"merge", "file", "expect", "output", "fails", "retry", "warns", "skip"}
DIRECTIVES = {"use", "start", "no-stubs"}
NEED_TEXT = {"file", "expect", "warns", "skip", "use"}

# On a block of another language, a marker would check nothing.
COMMAND_MARKERS = {"expect", "fails", "retry"}
MARKERS_OF = {"toml": {"merge", "warns"}, "sh": COMMAND_MARKERS, "console": COMMAND_MARKERS | {"output"}}

# The beginning of a command, as opposed to a line of output such as `weir 0.10.0, pid 7`.
COMMAND = r"(sudo )?(weir (bench|check|config|ctl|demo|explain|export|import|plan|run|sim|top)|curl|systemctl)\b"

# The sections that a file repeats. A fragment adds to these, and replaces any other list.
REPEATED = {"listener", "site", "route", "shard", "group", "backend", "certificate"}


class Failure(Exception):
    """A block does not do what its page says."""

    def __init__(self, message, line=None):
        super().__init__(message)
        self.line = line


@dataclass
class Block:
    """A fenced block, or a directive with its name as the language and its argument as the text."""

    line: int
    language: str
    text: str
    markers: list = field(default_factory=list)

    def values(self, name):
        return [value for marker, value in self.markers if marker == name]

    def has(self, name):
        return bool(self.values(name))


def check_markers(block):
    permitted = {"file"} if block.has("file") else MARKERS_OF.get(block.language, set())
    for name, _ in block.markers:
        if name not in permitted:
            raise Failure(f"{name} has no effect on this block", block.line)
    # A typing error or a node that is down would make the block fail as well.
    if block.has("fails") and not (block.has("expect") or block.has("output")):
        raise Failure("fails needs expect or output", block.line)


def parse(text):
    """Returns the blocks of a page that must be run, including those in comments."""
    blocks, markers = [], []
    lines = enumerate(text.split("\n"), 1)
    previous = ""
    for number, line in lines:
        if fence := re.fullmatch(r"\s*(`{3,}|~{3,})\s*([^`]*)", line):
            body = []
            for _, inner in lines:
                if inner.strip() == fence[1]:
                    break
                body.append(inner)
            else:
                raise Failure("the block has no end", number)
            body = textwrap.dedent("\n".join(body)) + "\n"
            block = Block(number, fence[2].strip(), body, markers)
            if block.language == "text" and not markers:
                if re.search(rf"^(\$ |{COMMAND})", body, re.M):
                    raise Failure("a text block contains a command; make it sh or console", number)
            elif not block.has("skip"):
                check_markers(block)
                blocks.append(block)
            markers = []
        elif marker := re.fullmatch(r"\s*<!-- test: (\S+) ?(.*?) -->", line):
            name, value = marker.groups()
            if name not in MARKERS | DIRECTIVES:
                raise Failure(f"unknown marker: {name}", number)
            if name in NEED_TEXT and not value:
                raise Failure(f"{name} needs an argument", number)
            if name in DIRECTIVES:
                blocks.append(Block(number, name, value))
            else:
                markers.append((name, value))
        elif re.search(r"<!--\s*test|^\s*>.*```", line):
            raise Failure("a marker or a fence must be alone on its line", number)
        elif markers and line.strip() not in ("", "<!--"):
            raise Failure("the marker is not followed by a block", number)
        elif not previous.strip() and re.match(r" {4,}\S", line):
            raise Failure("an indented block is not run; put it between fences", number)
        previous = line
    if markers:
        raise Failure("the last marker is not followed by a block")
    return blocks


def merge(base, fragment):
    """Merges a table into another. Sections with the same name, or the same hosts, are one."""
    for key, value in fragment.items():
        old = base.get(key)
        if isinstance(value, dict) and isinstance(old, dict):
            merge(old, value)
        elif key not in REPEATED or not is_sections(old):
            base[key] = value
        elif isinstance(value, dict):
            merge(old[-1], value)
        else:
            for section in value:
                same = [other for other in old if is_same(other, section)]
                if same:
                    merge(same[0], section)
                else:
                    old.append(section)


def is_sections(value):
    return isinstance(value, list) and bool(value) and isinstance(value[0], dict)


def is_same(old, new):
    key = next((key for key in ("name", "hosts", "id") if key in new), None)
    return key is not None and old.get(key) == new[key]


def to_toml(table, path=""):
    """Writes a table with a section for each nested one, as an operator would."""
    keys, sections = "", ""
    for key, value in table.items():
        name = key if re.fullmatch(r"[\w-]+", key) else json.dumps(key)
        if isinstance(value, dict):
            sections += f"\n[{path}{name}]\n{to_toml(value, f'{path}{name}.')}"
        elif is_sections(value) and all(isinstance(item, dict) for item in value):
            for item in value:
                sections += f"\n[[{path}{name}]]\n{to_toml(item, f'{path}{name}.')}"
        else:
            keys += f"{name} = {inline(value)}\n"
    return keys + sections


def inline(value):
    if isinstance(value, dict):
        pairs = (f"{json.dumps(key)} = {inline(item)}" for key, item in value.items())
        return "{ " + ", ".join(pairs) + " }"
    if isinstance(value, list):
        return "[" + ", ".join(map(inline, value)) + "]"
    return json.dumps(value, ensure_ascii=False)
