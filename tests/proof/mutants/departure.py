"""A mutant for each part of the rules Leave and Drain, and for the limits of a stop."""

from mutants.mutant import Mutant

DEPARTURE, SEALER = "replica/agreement/departure.py", "replica/agreement/sealer.py"
REPORTS, SHUTDOWN = "replica/agreement/reports.py", "node/shutdown.py"

MUTANTS = (
    Mutant("leave: never", DEPARTURE, "Departure._begin", "raft.id in voters", "False", deployments="harmless-away"),
    *(
        Mutant(*fields, tests=("tests/replica/agreement/test_departure.py",))
        for fields in (
            ("leave: learners do not count", DEPARTURE, "Departure._begin", "raft.configuration.members()", "voters"),
            ("leave: the leader is not told", REPORTS, "Reports._send", " or verifier.is_leaving", ""),
            (
                "leave: a leader keeps its grant",
                SEALER,
                "Sealer._may_answer_before_seal",
                "not verifier.is_leaving",
                "True",
            ),
            (
                "leave: a witness is not heard",
                SEALER,
                "Sealer._may_answer_before_seal",
                "not self._has_leaving_witness()",
                "True",
            ),
            ("leave: the next leader grants", SEALER, "Sealer._lead", "self._are_all_voters_here(reports)", "True"),
            ("leave: no waiting", DEPARTURE, "Departure._must_wait", "not self._verifier.is_settled()", "False"),
            ("leave: no election", "node/loop.py", "NodeLoop._may_campaign", "Phase.LEAVING", "None"),
            ("drain: entries are stored", SHUTDOWN, "Shutdown._has_left", "phase is Phase.DRAINING", "False"),
            ("drain: only committed seals", DEPARTURE, "Departure.step", "self._verifier.drain()", "pass"),
            (
                "stop: progress does not count",
                SHUTDOWN,
                "Shutdown._obstacle",
                "_advanced_at >= self.",
                "_began >= self.",
            ),
            (
                "stop: the last state is not saved",
                "replica/snapshots/compaction.py",
                "Compaction._wanted_index",
                "if self._wants_last",
                "if False",
            ),
            ("stop: a capture is cut off", SHUTDOWN, "_patience_of", "_is_in_long_call(driver)", "False"),
        )
    ),
)
