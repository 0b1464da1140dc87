"""The bugs that `mutation_gate.py` plants, by area: one file, one tuple `MUTANTS`.

A bug is added as one `Mutant` at the end of its file; when a function moves, only its name changes here.
"""

from mutants import (
    agreement,
    checkpoints,
    clocks,
    code,
    compiled,
    corrections,
    damaged_state,
    departure,
    description,
    directory,
    driver,
    edits,
    failed_timers,
    failure,
    identity,
    joining,
    node,
    patches,
    refactorings,
    replay,
    rest,
    rules,
    sessions,
    shapes,
    slow_disk,
    snapshots,
    status,
    storage,
    time,
    transactions,
    upgrades,
)
from mutants.mutant import Mutant

AREAS: dict[str, tuple[Mutant, ...]] = {
    "agreement": agreement.MUTANTS,
    "checkpoints": checkpoints.MUTANTS,
    "clocks": clocks.MUTANTS,
    "code": code.MUTANTS,
    "corrections": corrections.MUTANTS,
    "damaged_state": damaged_state.MUTANTS,
    "departure": departure.MUTANTS,
    "patches": patches.MUTANTS,
    "refactorings": refactorings.MUTANTS,
    "replay": replay.MUTANTS,
    "rest": rest.MUTANTS,
    "rules": rules.MUTANTS,
    "joining": joining.MUTANTS,
    "description": description.MUTANTS,
    "compiled": compiled.MUTANTS,
    "driver": driver.MUTANTS,
    "edits": edits.MUTANTS,
    "failed_timers": failed_timers.MUTANTS,
    "failure": failure.MUTANTS,
    "node": node.MUTANTS,
    "identity": identity.MUTANTS,
    "sessions": sessions.MUTANTS,
    "shapes": shapes.MUTANTS,
    "slow_disk": slow_disk.MUTANTS,
    "snapshots": snapshots.MUTANTS,
    "status": status.MUTANTS,
    "storage": storage.MUTANTS,
    "directory": directory.MUTANTS,
    "time": time.MUTANTS,
    "transactions": transactions.MUTANTS,
    "upgrades": upgrades.MUTANTS,
}
MUTANTS = tuple(mutant for mutants in AREAS.values() for mutant in mutants)

# These change nothing, and must survive.
EQUIVALENT = (
    Mutant("equivalent: nothing", rules.RAFT, "", "", ""),
    Mutant(
        "equivalent: order of a conjunction",
        rules.RAFT,
        "Raft._on_vote_response",
        "self.role == CANDIDATE and message.agrees()",
        "message.agrees() and self.role == CANDIDATE",
    ),
    Mutant(
        "equivalent: max the other way round",
        rules.RAFT,
        "Raft.persisted",
        "max(self.stable, self._writing_last)",
        "max(self._writing_last, self.stable)",
    ),
)
