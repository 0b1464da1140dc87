"""Keeps objects shared where a copy would separate them: in plain snapshots, and between old and new attributes."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Any

from raftplug.typed.shapes import has_fields, shape_of


def links_in(data: dict[str, Any]) -> list[list[Any]]:
    """[holder, key, target] for each repeated reference to a list or dict; these are numbered breadth first."""
    containers: list[Any] = [data]
    numbers, links = {id(data): 0}, []
    for holder, container in enumerate(containers):  # It grows meanwhile.
        for key, each in _items(container):
            if type(each) is list or type(each) is dict:
                if (number := numbers.setdefault(id(each), len(containers))) < len(containers):
                    links.append([holder, key, number])
                else:
                    containers.append(each)
    return links


def link(data: dict[str, Any], links: list[list[Any]]) -> None:
    """Give a copy of plain data the sharing that `links_in` found in the original."""
    containers: list[Any] = [data]
    targets = {(holder, key): number for holder, key, number in links}
    for holder, container in enumerate(containers if links else ()):  # It grows meanwhile.
        for key, each in _items(container):
            if (holder, key) in targets:
                container[key] = containers[targets[holder, key]]
            elif type(each) is list or type(each) is dict:
                containers.append(each)


def containers_in(data: Any) -> dict[int, Any]:
    """The lists and dicts of plain data, by id."""
    found, pending = {}, [data]
    while pending:
        each = pending.pop()
        if type(each) in (list, dict) and id(each) not in found:
            found[id(each)] = each
            pending += each.values() if type(each) is dict else each
    return found


def replaced(data: Any, pairs: dict[int, tuple[Any, Any]]) -> Any:
    """Change plain data to hold the second of each pair in place of the first, and return them."""
    for container in containers_in(data).values() if pairs else ():
        for key, each in _items(container):
            if id(each) in pairs:
                container[key] = pairs[id(each)][1]
    return data


def counterparts(initial: dict[str, Any], stored: dict[str, Any]) -> dict[int, tuple[Any, Any]]:
    """By id, each mutable object in the initial attributes, and the object that the state holds at the same path."""
    found: dict[int, tuple[Any, Any]] = {}
    pairs, seen = [(each, stored[name]) for name, each in initial.items() if name in stored], set()
    for new, old in pairs:  # It grows meanwhile.
        kind = new.__class__
        if old.__class__.__name__ != kind.__name__ or id(new) in seen:
            continue
        seen.add(id(new))
        if isinstance(new, dict):
            pairs += [(each, old[key]) for key, each in new.items() if key in old]
        elif isinstance(new, list | tuple | deque):
            pairs += zip(new, old, strict=False)
        elif type(old) is not kind and old.__class__ is kind:  # A record.
            pairs.append((shape_of(kind).read(new), shape_of(kind).read(old)))
        elif has_fields(kind) and shape_of(kind).is_frozen:
            pairs.append((shape_of(kind).read(new), shape_of(kind).read(old)))
            continue
        elif not isinstance(new, set):
            continue
        if not isinstance(new, tuple):
            found[id(new)] = new, old
    return found


def _items(container: Any) -> Iterable[tuple[Any, Any]]:
    return container.items() if type(container) is dict else enumerate(container)
