"""Parts for plugins: leases, and client classes that are written once."""

from mutants.mutant import Mutant

LEASES = "leases.py"
FACADE = "facade.py"
ORDER = ("tests/replica/test_leases.py::test_leases_expire_in_order_and_survive_a_snapshot",)


MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        "a lease with a shorter TTL expires at its old time",
        LEASES,
        "Leases.renew",
        "if lease.entry < old:",
        "if False:",
        tests=ORDER,
    ),
    Mutant(
        "a renewed lease expires at its old time",
        LEASES,
        "Leases._first",
        "if lease.entry == entry:",
        "if True:",
        tests=ORDER,
    ),
    Mutant(
        "a restored machine expires its leases in another order",
        LEASES,
        "Leases.restore",
        "in enumerate(snapshot)",
        "in enumerate(reversed(snapshot))",
        tests=ORDER,
    ),
    Mutant(
        "a lease expires in the microsecond before its time",
        LEASES,
        "Leases.expire",
        "at.time_us + 1 <<",
        "at.time_us + 2 <<",
        tests=ORDER,
    ),
    Mutant(
        "a tick ends all leases that are due",
        LEASES,
        "Leases.expire",
        "if left < 0 and expired:",
        "if False:",
        tests=("tests/replica/test_leases.py::test_a_tick_ends_at_most_a_thousand_leases_and_keys",),
    ),
    Mutant(
        "revoked leases stay in the heap",
        LEASES,
        "Leases._push",
        "if len(self._heap) > 2 * len(self._leases) + _TIDY:",
        "if False:",
        tests=("tests/replica/test_leases.py::test_renewals_and_revocations_leave_little_behind",),
    ),
    Mutant(
        "a cancelled await is not raised at the yield",
        FACADE,
        "coroutine",
        "except BaseException as error:",
        "except Exception as error:",
        tests=("tests/client/test_facade.py::test_a_cancelled_await_raises_at_the_yield",),
    ),
)
