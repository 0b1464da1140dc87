"""Bugs in the rest of idle nodes, and in the handling of reports, that the simulator finds."""

from mutants.mutant import Mutant

REST = "node/peers/rest.py"
FAULTS = ("rest", "wrong_presence")

MUTANTS = (
    Mutant(
        "a resting node vouches for an overdue peer",
        REST,
        "Rest._forget_overdue",
        " if last.received_at >= oldest",
        "",
        FAULTS,
    ),
    Mutant("a resting node vouches for no peer", REST, "Rest._vouch", "self._phase is Phase.RESTING", "False", FAULTS),
    Mutant(
        "a node vouches for its peers while awake", REST, "Rest._vouch", "self._phase is Phase.RESTING", "True", FAULTS
    ),
    Mutant("a resting node sends no heartbeat", REST, "Rest.tick", " and now < self._beat_at", "", FAULTS),
    Mutant(
        "a rare heartbeat comes after it is overdue",
        REST,
        "Rest.tick",
        "- self._heartbeat_us // 2",
        "+ 2 * self._heartbeat_us",
        FAULTS,
    ),
    Mutant("a node that was busy once never rests", REST, "Rest._is_busy", "return False", "return True", FAULTS),
    Mutant(
        "a falsely reported node is missed for ever",
        "node/peers/probes.py",
        "Probes.misses",
        "self._peers.heard_at(id) <= suspicion.since",
        "True",
        FAULTS,
    ),
)
