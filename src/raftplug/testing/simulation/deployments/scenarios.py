"""The parameters of a deployment, which its seed chooses, and the liveness that is promised for them."""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum, auto
from random import Random
from typing import Final, NamedTuple

from raftplug.testing.simulation.deployments.editions import EDITS, FAILING_UPGRADE, UPGRADE, Kind


class Promise(Enum):
    """What holds beside safety."""

    HEALS = auto()  # Without an operator.
    NAMES_CODE = auto()  # The group may stop, but names the code that makes it serve again.
    NOTHING = auto()


class Code(Enum):
    """How the code of two processes differs."""

    UNEDITED = auto()
    HARMLESS = auto()
    EDITED = auto()
    RANDOM = auto()
    GENERATED = auto()  # Edits of attributes, fields, timers and methods.
    REFACTORED = auto()  # Generated edits that keep the meaning of the program.

    @property
    def is_generated(self) -> bool:
        return self in (Code.GENERATED, Code.REFACTORED)


class Scenario(NamedTuple):
    """A way to deploy.  With fewer than `replicas` voting replicas, one restart can remove the last copy of a code."""

    code: Code
    faults: tuple[str, ...]
    promise: Promise
    is_paced: bool = False
    replicas: int = 1
    script: tuple[str | None, ...] = (None,) * 12  # Its faults in order; None lets the seed choose.


_KEEPING_DISKS: Final = ("stop", "kill", "power_loss", "blackout", "outcome_write", "skip")
_ALL: Final = (*_KEEPING_DISKS, "lose_disk")
SCENARIOS: Final = {
    "unedited": Scenario(Code.UNEDITED, _ALL, Promise.HEALS),
    "clean": Scenario(Code.EDITED, ("stop", "stop_unsealed"), Promise.HEALS),
    "paced": Scenario(Code.EDITED, (*_KEEPING_DISKS, "rollout"), Promise.HEALS, is_paced=True, replicas=3),
    "harmless": Scenario(Code.HARMLESS, ("stop", "kill"), Promise.HEALS),
    "harmless-paced": Scenario(Code.HARMLESS, _ALL, Promise.HEALS, is_paced=True, replicas=2),
    "away": Scenario(Code.EDITED, ("stop", "stop_quorum"), Promise.HEALS),
    "harmless-away": Scenario(Code.HARMLESS, ("stop", "stop_quorum"), Promise.HEALS),
    "any": Scenario(Code.EDITED, (*_ALL, "lose_author", "stop_unsealed", "remove"), Promise.NAMES_CODE),
    "removal": Scenario(Code.EDITED, ("stop", "kill", "remove"), Promise.NAMES_CODE, script=("remove", "restart")),
    "patches": Scenario(Code.EDITED, (*_ALL, "mid_patch", "mid_patch", "mid_patch"), Promise.NAMES_CODE),
    "random-strict": Scenario(Code.RANDOM, _ALL, Promise.NOTHING),
    "edits": Scenario(Code.GENERATED, ("stop", "kill", "away", "remove", "stop_unsealed"), Promise.HEALS),
    "twins": Scenario(Code.GENERATED, ("stop",), Promise.HEALS),
    "refactorings": Scenario(Code.REFACTORED, ("stop", "kill", "power_loss"), Promise.HEALS),
}


@dataclass(frozen=True, slots=True)
class Setup:
    """The parameters of one run.

    Attributes:
        name: of the scenario.
        features: the optional methods of a plain state machine.
        editions: those that a fault may start.
        upgrades: the editions that are rolled out at the end, in order.
        calls, shows: the choices for a write and for its result.
        disk_us, apply_us: the longest commit and the longest job of a machine; with 0 they end within the turn.
    """

    name: str
    scenario: Scenario
    kind: Kind
    features: tuple[str, ...]
    editions: tuple[str, ...]
    upgrades: tuple[str, ...]
    voters: list[str]
    witnesses: list[str]
    learners: list[str]
    settings: dict[str, int]
    calls: tuple[str, ...]
    shows: tuple[str, ...]
    is_bursty: bool
    disk_us: int
    apply_us: int


def draw(seed: int, name: str | None) -> Setup:
    """Choose the parameters.  Naming the scenario that the seed would choose gives the same ones."""
    name = name or max(SCENARIOS, key=lambda each: Random(f"{seed} {each}").random())
    scenario, choice = SCENARIOS[name], Random(f"{seed} deployment").choice
    kind = choice((*Kind, Kind.REPLICATED, Kind.PLAIN, Kind.PLAIN))
    replicas = choice((1, 2, 3, 3, 3, 5))
    if name == "patches":
        kind, replicas = Kind.KEYED, max(2, replicas)
    witnesses = ["w1"] if replicas == 2 else []
    editions = EDITS[: choice((2, 3)) if scenario.code in (Code.HARMLESS, Code.EDITED) else 1]
    settings = {
        "snapshot_entries": choice((10, 40, 10_000)),
        "keep_entries": choice((0, 5, 1_000)),
        "max_append_bytes": choice((200, 65_536)),
        "max_unapplied_bytes": choice((400, 64 << 20, 64 << 20)),
        "snapshot_piece_bytes": choice((1_000, 65_536)),
        "digest_entries": choice((8, 4_096)),
        "lease_ms": choice((0, 450)),
        "quiesce_after_ms": choice((0, 200)),
    }
    if scenario.code is Code.RANDOM:
        kind, settings["strict_outcomes"] = Kind.PLAIN, 1
    elif scenario.code.is_generated:
        kind = choice((Kind.REPLICATED, Kind.KEYED))
    elif kind is Kind.STABLE:
        scenario = scenario._replace(code=Code.HARMLESS, promise=Promise.HEALS)
    elif kind is Kind.NO_SNAPSHOTS and scenario.code is Code.EDITED:
        scenario = scenario._replace(promise=Promise.NOTHING)
    elif replicas < scenario.replicas:
        scenario = scenario._replace(promise=Promise.NAMES_CODE)
    is_class = kind.is_class
    features = () if is_class else choice(((), ("digest",))) + choice(((), ("batches",), ("time",)))
    upgrades = choice(((), (UPGRADE,), (FAILING_UPGRADE, UPGRADE), (FAILING_UPGRADE, EDITS[0])))
    differing = choice((("amount",), ("refusal",), ("order",), ("amount", "refusal", "order")))
    has_checked_effects = is_class or "digest" in features  # Otherwise only a result can reveal a difference.
    setup = Setup(
        name=name,
        scenario=scenario,
        kind=kind,
        features=features,
        editions=editions,
        upgrades=upgrades if is_class and scenario.code is Code.EDITED else (),
        voters=[f"n{number + 1}" for number in range(replicas)] + witnesses,
        witnesses=witnesses,
        learners=choice(([], [], [], ["l1"])),
        settings=settings,
        calls=differing + ("timer",) * is_class + ("message",) * (kind is Kind.KEYED) + ("same",) * choice((1, 4, 20)),
        shows=choice((("head",), ("outcome",), ("outcome", "nothing" if has_checked_effects else "head"))),
        is_bursty=choice((False, True)),
        disk_us=choice((0, 0, 1_000, 30_000)),
        apply_us=choice((0, 0, 2_000, 40_000)),
    )
    if name == "twins":
        return replace(setup, kind=Kind.KEYED, voters=["n1"], witnesses=[], learners=[], disk_us=0, apply_us=0)
    if name == "edits":  # Slow disks and five voters would only make its runs long.
        calls, disk_us, apply_us = (*differing, "timer", "use", "use"), setup.disk_us // 10, setup.apply_us // 10
        return replace(setup, voters=setup.voters[:3], calls=calls, disk_us=disk_us, apply_us=apply_us)
    if name == "refactorings":  # Its runs are kept short in the same way, and have no learner.
        short = replace(setup, voters=setup.voters[:3], learners=[])
        if choice((False, False, True)):  # One node is enough to lose a value, and costs a third.
            short = replace(short, voters=["n1"], witnesses=[])
        return replace(short, disk_us=setup.disk_us // 10, apply_us=setup.apply_us // 10)
    return setup
