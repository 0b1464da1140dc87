"""Mutants of sized ticks, and of timers that lack room, from protocol 10 on."""

from mutants.mutant import Mutant

_TICKS = "replica/leader/ticks.py"
_BACKLOG = "classes/ledger/backlog.py"
_PACER_TEST = "tests/replica/leader/test_pacer.py::test_"

MUTANTS = (
    *(
        Mutant(f"month's end: {name}", *place, deployments="months-end")
        for name, *place in (
            ("every tick works", _TICKS, "Ticks._allowance", "if self._is_working():", "if False:"),
            (
                "a new leader's limits do unsized work",
                "replica/apply/tick_applier.py",
                "TickApplier.apply",
                " and Protocol.in_tick(payload) is None",
                "",
            ),
            ("a slice has no bound", "replica/leader/pacer.py", "Pacer.note", "1000 * slice_us // self._item_ns, ", ""),
            (
                "a slow follower is left behind",
                "replica/leader/pacer.py",
                "Pacer.note",
                "self._has_laggard(oldest)",
                "False",
            ),
            (
                "a write overtakes a waiting timer",
                "classes/keyed/execution.py",
                "KeyedExecutor._may_have_due_timers",
                "or self.ledger.late.count",
                "",
            ),
            (
                "a write overtakes a postponed timer",
                "classes/execution.py",
                "Executor._apply",
                "state.timers.first_postponed() is None",
                "True",
            ),
            ("a waiting object is forgotten", "classes/ledger/ledger.py", "Ledger.plain", "self.late.plain()", "None"),
            (
                "an overdue object stays in front",
                "classes/keyed/execution.py",
                "KeyedExecutor._index_timers",
                "= self.state.rules.holds_timers",
                "= False",
            ),
        )
    ),
    Mutant(
        "month's end: a tick is sized before protocol 10",
        _TICKS,
        "Ticks._allowance",
        "not self._upgrades.is_logged(SHARES_TIME)",
        "False",
        tests=(_PACER_TEST + "group_logs_no_sized_tick_while_a_member_could_not_read_it",),
    ),
    Mutant(
        "month's end: timers use up the handlers' reserve",
        _BACKLOG,
        "Backlog._limit_with_reserve",
        " + self._excess",
        "",
        tests=(
            "tests/classes/test_timers_without_room.py::test_handlers_keep_their_reserve_on_top_of_what_the_timers_of_writes_have_emitted",
        ),
    ),
)
