"""State machines for testing the machine kit: correct ones, and for each check one with the bug that it looks for.

They are in a separate module because the kit's subprocesses import it, and should not import pytest and Hypothesis.
"""

from __future__ import annotations

import random
import time
from bisect import insort
from collections.abc import Iterator
from typing import Any

from raftplug.machine.state_machine import Snapshot, StateMachine, Wait


class Reminders(StateMachine):
    """Tagged reminders that ring at a given time.  Each change is an event that a query can wait for."""

    def __init__(self) -> None:
        self.reminders: dict[str, list[Any]] = {}
        self.order: list[list[Any]] = []
        self.events: list[list[Any]] = []

    def apply_at(self, transition: Any, at: Any) -> Any:
        match transition:
            case {"set": str(name), "after": int(after), "tags": list(tags), **rest} if not rest and after >= 0:
                if len(tags) > 3:
                    raise ValueError("at most three tags")
                self.remove(name)
                self.reminders[name] = [at.time_us + after, at.index, [*tags]]
                insort(self.order, [at.time_us + after, at.index, name])
                return self.change(at, "set", name)
            case {"cancel": str(name), **rest} if not rest:
                if name not in self.reminders:
                    raise KeyError(name)
                self.remove(name)
                return self.change(at, "cancel", name)
        raise ValueError("no such transition")

    def remove(self, name: str) -> None:
        if name in self.reminders:
            due, index, _ = self.reminders.pop(name)
            self.order.remove([due, index, name])

    def change(self, at: Any, kind: str, name: str) -> int:
        self.events.append([kind, name])
        at.touch("events", f"name {name}")
        return len(self.events)

    def due(self) -> int | None:
        return self.order[0][0] if self.order else None

    def tick(self, at: Any) -> None:
        for due, _, name in self.order[:1_000]:
            if due <= at.time_us:
                self.remove(name)
                self.change(at, "rings", name)

    def query(self, request: Any) -> Any:
        if "after" in request:
            return [[*event] for event in self.events[request["after"] :][:5]] or Wait("events")
        return Wait(prefixes=["name " + request["until"]]) if request["until"] in self.reminders else "gone"

    def create_snapshot(self, last_included_index: int, last_included_term: int) -> Snapshot:
        reminders = {name: [due, index, [*tags]] for name, (due, index, tags) in self.reminders.items()}
        return Snapshot(last_included_index, last_included_term, [reminders, self.events[:]])

    def set_snapshot(self, snapshot: Snapshot) -> None:
        self.reminders, self.events = snapshot.data
        self.sort()

    def sort(self) -> None:
        self.order = sorted([due, index, name] for name, (due, index, _) in self.reminders.items())

    def example_transition(self, random: random.Random) -> Any:
        name = f"r{random.randrange(10_000)}"
        if self.reminders and random.random() < 0.2:
            return {"cancel": random.choice(list(self.reminders))}
        tags = [random.choice("abc") for _ in range(random.randrange(5))]
        return {"set": name, "after": random.randrange(10_000_000), "tags": tags}

    def example_query(self, random: random.Random) -> Any:
        if self.reminders and random.random() < 0.5:
            return {"until": random.choice(list(self.reminders))}
        return {"after": len(self.events) + random.randrange(-3, 3)}


class InBatches(Reminders):
    def apply_batch_at(self, transitions: list[Any], at: Any) -> list[Any]:
        results: list[Any] = []
        for position, transition in enumerate(transitions):
            at.index = at.indexes[position]
            try:
                results.append(self.apply_at(transition, at))
            except (KeyError, ValueError) as error:
                results.append(error)
        return results


class Streaming(Reminders):
    def stream_snapshot(self, last_included_index: int, last_included_term: int) -> Iterator[bytes]:
        return iter([repr([self.reminders, self.events]).encode()])

    def load_snapshot(self, last_included_index: int, last_included_term: int, pieces: Iterator[bytes]) -> None:
        self.reminders, self.events = eval(b"".join(pieces))  # noqa: S307
        self.sort()


class ReadsAClock(Reminders):
    def change(self, at: Any, kind: str, name: str) -> int:
        return super().change(at, kind, f"{name} {time.time()}")


class DrawsANumber(Reminders):
    def change(self, at: Any, kind: str, name: str) -> int:
        return super().change(at, kind, f"{name} {random.randrange(1_000_000)}")


class UsesTheOrderOfASet(Reminders):
    def apply_at(self, transition: Any, at: Any) -> Any:
        if type(transition) is dict and type(transition.get("tags")) is list:
            tags = {tag for tag in transition["tags"] if type(tag) is str}
            transition = {**transition, "tags": list(tags)}
        return super().apply_at(transition, at)


class SharesAValue(Reminders):
    def apply_at(self, transition: Any, at: Any) -> Any:
        result = super().apply_at(transition, at)
        if "set" in transition:
            self.reminders[transition["set"]][2] = transition["tags"]
        return result


class ForgetsATopic(Reminders):
    def tick(self, at: Any) -> None:
        touch, at = at.touch, _Untouched(at)
        super().tick(at)
        touch("events")


class _Untouched:
    def __init__(self, at: Any) -> None:
        self.time_us, self.index, self.touch = at.time_us, at.index, lambda *topics: None


class DependsOnBatches(InBatches):
    def apply_batch_at(self, transitions: list[Any], at: Any) -> list[Any]:
        results = super().apply_batch_at(transitions, at)
        return [results[-1] if type(each) is int else each for each in results]


class AliasesItsSnapshot(Reminders):
    def create_snapshot(self, last_included_index: int, last_included_term: int) -> Snapshot:
        return Snapshot(last_included_index, last_included_term, [self.reminders, self.events])


class CountsTicks(Reminders):
    def tick(self, at: Any) -> None:
        super().tick(at)
        self.events.append(["tick", ""])


class RefusesTooLate(Reminders):
    def apply_at(self, transition: Any, at: Any) -> Any:
        if type(transition) is dict and type(transition.get("cancel")) is str:
            self.events.append(["cancel", transition["cancel"]])
        return super().apply_at(transition, at)


class ExpiresWithoutBound(Reminders):
    def tick(self, at: Any) -> None:
        while self.order and self.order[0][0] <= at.time_us:
            super().tick(at)


class NeverExpires(Reminders):
    def tick(self, at: Any) -> None: ...


class ForgetsInItsSnapshot(Reminders):
    def set_snapshot(self, snapshot: Snapshot) -> None:
        super().set_snapshot(Snapshot(0, 0, [snapshot.data[0], []]))


class AddsASnapshot(Reminders):
    def set_snapshot(self, snapshot: Snapshot) -> None:
        super().set_snapshot(Snapshot(0, 0, [{**self.reminders, **snapshot.data[0]}, snapshot.data[1]]))


class ChangesInAQuery(Reminders):
    def query(self, request: Any) -> Any:
        self.events.append(["asked", ""])
        return 1


class ReturnsATuple(Reminders):
    def change(self, at: Any, kind: str, name: str) -> Any:
        return (super().change(at, kind, name),)


class StopsTheReplica(Reminders):
    def apply_at(self, transition: Any, at: Any) -> Any:
        if transition == []:
            raise MemoryError
        return super().apply_at(transition, at)
