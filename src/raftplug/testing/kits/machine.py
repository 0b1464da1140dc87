"""The state machine contract: all replicas that apply the same log reach the same state and give the same responses.

The checks run the state machine as a node does, on a random log of example transitions.  Some transitions are made
malformed on purpose, since clients make mistakes.  The examples come from the test, or from the state machine itself::

    class Counter(StateMachine):
        def example_transition(self, random):          # random.Random; `self` is a machine that has applied the log
            return {"add": random.randrange(10)}

        def example_query(self, random):               # optional: without it no answers are compared
            return "value"

For a `Replicated` class without these methods, example calls are generated from the type annotations.

The restart check reopens the state machine's directory after `close`, and also a copy that was taken before `close`.
It does not simulate a power failure.
"""

from __future__ import annotations

import logging
import os
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from functools import cached_property, partial
from itertools import accumulate, pairwise, product
from random import Random
from typing import Any, Final
from unittest import SkipTest

from raftplug import codec
from raftplug.base.constants import FAILED, NEVER, NOOP, SESSION_TRANSITION, TRANSITION
from raftplug.errors import InvalidArgument, StateDamaged
from raftplug.inspection.faults import noting_place
from raftplug.inspection.foreign import short
from raftplug.machine.apply_context import Topic
from raftplug.machine.state_machine import Wait
from raftplug.testing.kits import Check, CheckFailed, Seen
from raftplug.testing.kits.factory import Factory
from raftplug.testing.kits.history import History, examples, has_example_queries, mistakes, shown, write
from raftplug.testing.kits.methods import indexes, method_names, survey, survey_index
from raftplug.testing.kits.replica import FIRST, TERM, Entry, Replica, difference, without_places

__all__ = ["checks"]

_HASH_SEEDS: Final = ("1", "2")
_CHILD: Final = "from raftplug.testing.kits.machine import replay_here; replay_here()"
_TIMEOUT_S: Final = 100
_PLACES: Final = 5  # The number of log positions at which a snapshot is taken.
_QUERIES: Final = 20  # The number of queries whose responses are compared as part of the state.
_THINGS: Final = 1_000  # The maximum number of items that one call of `tick` may expire.
_INVALID: Final = "InvalidTransition"


def checks(
    make: Callable[..., Any] | str,
    transitions: Any = None,
    queries: Any = None,
    *,
    seed: int = 0,
    options: Mapping[str, Any] | None = None,
) -> list[Check]:
    """Return the checks for a state machine.  Checks of optional methods that it does not implement are omitted.

    Args:
        make: the state machine's factory: a class or a function at the top level of a module, so that other processes
            can import it; or the name of an installed state machine.
        transitions: the example transitions: a function that takes a `random.Random` and returns an example, a
            Hypothesis strategy, or a list, which is used in order.  If None, the state machine's `example_transition`
            is used.
        queries: the example queries, in the same forms.  If None, the state machine's `example_query` is used; without
            example queries, no queries are run.
        seed: the seed of the generated log.
        options: passed to the factory if it requires an `options` argument.  A factory that requires a `directory`
            gets a temporary directory.

    Raises:
        InvalidArgument: `make` cannot be imported by name or creates no state machine, or there are no examples.
    """
    with closing(Factory.of(make, options)) as factory:
        if refusal := factory.refusal():
            return [Check("it can be checked", partial(_skip, refusal))]
        kit = _Kit(factory, transitions, queries, seed)
    able = kit.able
    found: list[tuple[str, Callable[[], Seen | None], bool]] = [
        ("every transition has a result", kit.every_transition_has_a_result, True),
        ("no clock, random source or id is used", kit.no_source_is_used, True),
        ("other processes reach the same state", kit.other_processes, True),
        ("other batches give the same state", kit.other_batches, able.batches),
        ("a snapshot and what follows give the same state", kit.snapshot_and_tail, able.snapshots),
        ("a snapshot replaces the whole state", kit.snapshot_replaces, able.snapshots),
        ("a snapshot does not change afterwards", kit.snapshot_is_frozen, able.snapshots),
        ("a restart gives the same state", kit.restarts, "directory" in factory.asked),
        ("intact files pass their check", kit.intact_files_pass, able.verifies_files and not able.tracks),
        ("a refused transition changes nothing", kit.refused_transitions, True),
        ("a query changes nothing", kit.queries_change_nothing, able.has_query),
        ("no list or dict is shared with the state", kit.nothing_is_shared, True),
        ("a waiting answer changes only with its topics", kit.waiting_answers, able.has_query),
        ("a tick makes progress, 1,000 things at most", kit.ticks_make_progress, able.has_deadlines),
        ("other ticks give the same state", kit.other_ticks, able.has_deadlines),
        *((f"method {name}", partial(kit.method, name), True) for name in kit.methods),
        *((f"index {name}", partial(kit.index, name), True) for name in kit.indexes),
    ]
    return [Check(name, partial(_run, factory, function)) for name, function, applies in found if applies]


def _run(factory: Factory, check: Callable[[], Seen | None]) -> Seen | None:
    logger = logging.getLogger("raftplug.machine")
    was_disabled, logger.disabled = logger.disabled, True  # The malformed transitions would be logged as bugs.
    try:
        with closing(factory), noting_place():
            return check()
    finally:
        logger.disabled = was_disabled


def _skip(why: str) -> None:
    raise SkipTest(why)


class _Kit:
    """The checks for one state machine.  They share one generated log."""

    def __init__(self, make: Factory, transitions: Any, queries: Any, seed: int) -> None:
        replica = Replica(make)
        self.able = replica.applier.abilities
        self.methods = method_names(replica.machine)
        self.indexes = indexes(replica.machine)
        self._make = make
        self._transitions = examples(transitions, replica.machine, "example_transition")
        asks = self.able.has_query and (queries is not None or has_example_queries(replica.machine))
        self._queries = examples(queries, replica.machine, "example_query") if asks else None
        self._seed = seed

    # ------------------------------------------------------------------------------------------------------- the log

    @cached_property
    def _written(self) -> History:
        return write(self._make, self._transitions(), self._queries and self._queries(), self._seed)

    @cached_property
    def _log(self) -> History:
        """The generated log.  Skips the current check if the log ended early or used a clock or random source."""
        if self._written.problem or self._written.sources:
            raise SkipTest("depends on an earlier check that failed: fix that failure first")
        return self._written

    @cached_property
    def _asked(self) -> list[bytes]:
        return self._log.all_queries()[:_QUERIES]

    @cached_property
    def _expected(self) -> tuple[list[Any], dict[str, Any]]:
        """The reference results and final state, from a replica that applies the entries one at a time."""
        replica = Replica(self._make)
        return replica.replay(self._log.entries), replica.state(self._asked)

    @cached_property
    def _seen_by_method(self) -> dict[str, Seen]:
        return survey(Replica(self._make), self._log.entries, Random(self._seed))

    def _compare(self, what: str, results: list[Any], state: dict[str, Any], first: int = 0) -> None:
        """Raise CheckFailed unless the results from entry `first` on and the final state match the reference run."""
        expected, last = self._expected
        for entry, one, other in zip(self._log.entries[first:], expected[first:], results, strict=True):
            if found := difference(one, other, "the result"):
                raise CheckFailed(f"{what}: for {shown(entry)}, {found}")
        if found := difference(last, state, "the state"):
            raise CheckFailed(f"{what}: {found}")

    def _places(self) -> list[int]:
        """Return evenly spaced log positions at which checks take a snapshot or restart."""
        return [len(self._log.entries) * number // (_PLACES + 1) for number in range(1, _PLACES + 1)]

    def _steps(self) -> Iterator[tuple[Replica, int, Entry]]:
        """Yield (replica, position, entry) for each entry.  The caller applies the entries to that single replica."""
        replica = Replica(self._make)
        for number, entry in enumerate(self._log.entries):
            yield replica, number, entry

    def _all_of(self, replica: Replica) -> dict[str, Any]:
        """Return the state in a form for comparing one replica before and after an operation."""
        return replica.data() or replica.state(self._asked)

    # -------------------------------------------------------------------------------------------------------- checks

    def every_transition_has_a_result(self) -> Seen:
        if self._written.problem:
            raise CheckFailed(f"the replica stops: {self._written.problem}")
        entries = self._written.entries
        results = [
            (entry, code, value)
            for entry, (code, value) in zip(entries, Replica(self._make).replay(entries), strict=True)
            if entry[0] in (TRANSITION, SESSION_TRANSITION)
        ]
        for entry, code, value in results:
            if _is_invalid(code, value):
                raise CheckFailed(f"{value[1]} (for {shown(entry)})")
        if all(code == FAILED for _, code, _ in results):
            raise CheckFailed(f"every example failed: {shown(results[0][0])} raised {': '.join(results[0][2])}")
        raised = Counter(value[0] for _, code, value in results if code == FAILED)
        kinds = "".join(f"; {count} raised {kind}" for kind, count in raised.most_common())
        return Seen(
            f"{len(results) - raised.total()} of {len(results)} returned{kinds} (the test includes invalid input)"
        )

    def method(self, name: str) -> Seen:
        return self._seen_by_method[name]

    def index(self, name: str) -> Seen:
        return survey_index(Replica(self._make), self._log.entries, name)

    def no_source_is_used(self) -> None:
        if self._written.sources:
            raise CheckFailed(
                f"{self._written.sources[0]}: replicas would get different values; "
                "use the `at` argument (of apply_at or tick, for example)"
            )

    def other_processes(self) -> None:
        entries = [list(entry) for entry in self._log.entries]
        work = codec.encode([self._make.place, self._make.options, entries, self._asked])
        for seed in _HASH_SEEDS:
            environment = {**os.environ, "PYTHONHASHSEED": seed, "PYTHONPATH": os.pathsep.join(sys.path)}
            command = [sys.executable, "-c", _CHILD]
            done = subprocess.run(command, input=work, capture_output=True, env=environment, timeout=_TIMEOUT_S)
            if done.returncode != 0:
                last = done.stderr.decode(errors="replace").strip().splitlines()[-1:]
                raise CheckFailed(f"another process cannot run the state machine: {''.join(last)}")
            self._compare(f"with PYTHONHASHSEED={seed}", *codec.decode(done.stdout, codec.SNAPSHOT_DEPTH + 10))

    def other_batches(self) -> None:
        entries, random = self._log.entries, Random(self._seed)
        for most in (2, 7, 50, len(entries)):
            cuts = [0, *accumulate(random.randint(1, most) for _ in entries)]
            replica = Replica(self._make)
            results = [result for low, high in pairwise(cuts) for result in replica.apply(entries[low:high])]
            self._compare(f"in batches of up to {most}", results, replica.state(self._asked))

    def snapshot_and_tail(self) -> None:
        for place in self._places():
            source = Replica(self._make)
            source.replay(self._log.entries[:place])
            replica = self._restored(source, place, Replica(self._make))
            if found := difference(source.state(self._asked), replica.state(self._asked), "the state"):
                raise CheckFailed(f"restored from a snapshot, {found}")
            results = replica.replay(self._log.entries[place:])
            self._compare("after a snapshot was restored", results, replica.state(self._asked), place)

    def snapshot_replaces(self) -> None:
        entries = self._log.entries
        for place in self._places():
            source, used = Replica(self._make), Replica(self._make)
            source.replay(entries[:place])
            used.replay([*entries[place:], *entries[:place]][:place])
            both = [self._restored(source, place, replica) for replica in (Replica(self._make), used)]
            seen = [[replica.state(self._asked), replica.replay(entries[place:]), replica.state()] for replica in both]
            names = ("the state", "the later results", "the final state")
            if found := next(filter(None, map(difference, seen[0], seen[1], names)), None):
                raise CheckFailed(
                    "part of the previous state remains after restoring a snapshot: compared with a new replica "
                    f"restored from the same snapshot, {found}"
                )

    @staticmethod
    def _restored(source: Replica, place: int, replica: Replica) -> Replica:
        replica.load(FIRST + place - 1, b"".join(source.snapshot()))
        return replica

    def snapshot_is_frozen(self) -> None:
        for place in self._places():
            replica = Replica(self._make)
            replica.replay(self._log.entries[:place])
            expected, later = b"".join(replica.snapshot()), replica.snapshot()
            replica.replay(self._log.entries[place:])
            try:
                is_same = b"".join(later) == expected
            except InvalidArgument:  # The data changed while it was being encoded.
                is_same = False
            if not is_same:
                raise CheckFailed("later transitions modify an existing snapshot: copy each list and dict in it")

    def restarts(self) -> None:
        """Check restarts from a directory after `close`, and from a copy taken before `close` to simulate a crash."""
        entries = self._log.entries
        for place, installs in product(self._places()[::2], {False, self.able.snapshots}):
            closed, killed, last = self._make.scratch(), self._make.scratch(), FIRST + place - 1
            replica = Replica(partial(self._make, closed, "n0"))
            source = Replica(self._make) if installs else replica
            source.replay(entries[:place])
            if snapshot := b"".join(source.snapshot()) if installs else b"":
                replica.load(last, snapshot)
            shutil.copytree(closed, killed, dirs_exist_ok=True)
            self._make.close_machines()
            for end, directory in (("a clean shutdown", closed), ("a crash", killed)):
                replica = Replica(partial(self._make, directory, "n0"), last)
                if installs:
                    replica.load(last, snapshot)
                else:
                    # Ignore the results: entries that the state machine has already persisted have none.
                    replica.applier.apply(FIRST, entries[:place], 1, tell=False)
                what = f"after {'a snapshot install and ' if installs else ''}{end}"
                self._compare(what, replica.replay(entries[place:]), replica.state(self._asked), place)

    def intact_files_pass(self) -> None:
        """Check that `verify_state_files` accepts intact files, even if transitions are applied between its steps."""
        entries = self._log.entries
        replica = Replica(self._make)
        for low, high in pairwise([0, *self._places(), len(entries)]):
            with _finding_nothing(f"after {low} entries"):
                steps = iter(replica.machine.verify_state_files())
                next(steps, None)  # A generator does not start running until the first `next`.
            replica.replay(entries[low:high])
            with _finding_nothing(f"after {high} entries"):
                list(replica.machine.verify_state_files())
            with _finding_nothing("while transitions changed or deleted them"):
                list(steps)
        if self.able.snapshots:
            with _finding_nothing("after a snapshot was restored"):
                restored = self._restored(replica, len(entries), Replica(self._make))
                list(restored.machine.verify_state_files())

    def refused_transitions(self) -> None:
        random, before = Random(self._seed), self._all_of(Replica(self._make))
        for replica, _, entry in self._steps():
            for each in (entry, *mistakes(entry, random)):
                ((code, value),) = replica.apply([each])
                after = self._all_of(replica)
                if (
                    code == FAILED
                    and not _is_invalid(code, value)
                    and (found := difference(before, after, "the state"))
                ):
                    raise CheckFailed(f"{shown(each)} raises {': '.join(value)}, but has changed the state: {found}")
                before = after

    def queries_change_nothing(self) -> None:
        self._insist_on_queries()
        replica = Replica(self._make)
        replica.replay(self._log.entries)
        before = self._all_of(replica)
        for query in self._asked:
            replica.ask(query)
            if found := difference(before, self._all_of(replica), "the state"):
                raise CheckFailed(f"query {short(codec.decode(query), 200)} changes the state: {found}")

    def nothing_is_shared(self) -> None:
        for replica, number, entry in self._steps():
            spy: Any = _Spy(replica.machine)
            replica.applier.machine = spy
            replica.apply([entry])
            for query in self._log.queries.get(number, []):
                with suppress(Exception):  # An exception is just the query's response to its caller.
                    spy.query(codec.decode(query))
            before = self._all_of(replica)
            for value in spy.seen:
                _scribble(value)
            if found := difference(before, self._all_of(replica), "the state"):
                raise CheckFailed(
                    f"the state shares a mutable object with {shown(entry)}, its result or a query's answer: store and "
                    f"return copies ({found})"
                )

    def waiting_answers(self) -> None:
        self._insist_on_queries()
        parked: dict[bytes, Wait | None] = {}
        for replica, number, entry in self._steps():
            for query in self._log.queries.get(number, []):
                parked[query] = replica.ask(query)[0]
            replica.apply([entry])
            touched = replica.applier.take_touched()
            for query, wait in [*parked.items()]:
                if wait is None:
                    del parked[query]
                    continue
                now, answer = replica.ask(query)
                if any(_wakes(wait, topic) for topic in touched):
                    parked[query] = now
                elif now is None:
                    raise CheckFailed(
                        f"{shown(entry)} changes the answer to {short(codec.decode(query), 200)} to {short(answer)}, "
                        f"and touches none of its topics {wait}"
                    )

    def _insist_on_queries(self) -> None:
        if not self._log.queries:
            raise SkipTest("there are no example queries: write example_query(self, random)")

    def ticks_make_progress(self) -> None:
        replica, entries = self._with_many_deadlines()
        slow, deadlines, repeated = Replica(self._make), list[int](), 0
        slow.apply(entries)
        while slow.due() < NEVER and len(deadlines) < len(entries):
            due = slow.due()
            slow.tick(due)
            deadlines.append(due)
            repeated = repeated + 1 if slow.due() == due else 0
            if slow.due() < due:
                raise CheckFailed(
                    f"a tick at {due} changes due() from {due} to {slow.due()}: a tick must not move due() backwards"
                )
            if repeated >= _THINGS:
                raise CheckFailed(
                    f"due() is still {due} after {repeated} ticks at that time: tick must expire what is due"
                )
        if slow.due() == NEVER and len(deadlines) > _THINGS:  # Check the limit only if no deadline recurs forever.
            replica.tick(deadlines[-1])
            if replica.due() > deadlines[_THINGS]:
                raise CheckFailed(f"one tick expires more than {_THINGS} items: leave the rest for the next tick")

    def _with_many_deadlines(self) -> tuple[Replica, list[Entry]]:
        """Return a replica in which the examples have set as many deadlines as possible, and its log."""
        _ = self._log
        next_transition, random, entries = self._transitions(), Random(self._seed), list[Entry]()
        replica = Replica(self._make)
        for number in range(4 * _THINGS):
            transition = TRANSITION, TERM, codec.encode(next_transition(replica.machine, random))
            entries += [replica.tick_entry(FIRST + number), transition]
            replica.apply(entries[-2:])
        if replica.due() == NEVER:
            raise SkipTest("no example transition sets a deadline")
        return replica, entries

    def other_ticks(self) -> None:
        """Check that one late tick gives the same state as one tick at each of two existing deadlines."""
        entries = self._log.entries
        for place in range(0, len(entries), len(entries) // 20):
            replicas = [Replica(self._make) for _ in range(3)]
            for replica in replicas:
                replica.replay(entries[:place])
            one, late, other = replicas
            if one.due() == NEVER:
                continue
            due = one.due()
            one.tick(due)
            other.tick(due + 1)
            last = one.due()
            if not due < last < NEVER or other.due() != last:
                continue  # The next deadline depends on the time of the tick.
            late.apply([(NOOP, TERM, b"")])
            seen = []
            for replica in (one, late):
                for _ in range(_THINGS):
                    replica.tick(last)
                    if replica.due() > last:
                        break
                state = replica.state(self._asked)
                state.pop("digest", None)  # The digest may depend on indexes and times.
                seen.append(without_places(state))
            if found := difference(seen[0], seen[1], "the state"):
                raise CheckFailed(
                    f"after one late tick instead of two ticks, {found}; "
                    "the state must not depend on how many ticks there were"
                )


@contextmanager
def _finding_nothing(when: str) -> Iterator[None]:
    try:
        yield
    except (StateDamaged, OSError) as error:
        raise CheckFailed(f"verify_state_files fails on intact files {when}: {error}") from error


class _Spy:
    """A state machine proxy that records the arguments and results of transitions and queries."""

    def __init__(self, machine: Any) -> None:
        self._machine = machine
        self.seen: list[Any] = []

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._machine, name)
        if name not in ("apply_transition", "apply_at", "apply_batch", "apply_batch_at", "query"):
            return method

        def call(given: Any, *more: Any) -> Any:
            found = method(given, *more)
            self.seen += [given, found]
            return found

        return call


def _scribble(value: Any) -> None:
    """Mutate every list and dict in plain data, to reveal any that are shared with the state."""
    if type(value) in (list, dict):
        for each in [*(value.values() if type(value) is dict else value)]:
            _scribble(each)
        if type(value) is dict:
            value["scribbled"] = True
        else:
            value.append("scribbled")


def _is_invalid(code: int, value: Any) -> bool:
    """Return whether a transition failed because the state machine's result was not plain data."""
    return code == FAILED and value[0] == _INVALID and value[1].startswith("the result: ")


def _wakes(wait: Wait, topic: Topic) -> bool:
    return topic in wait.topics or any(topic[: len(each)] == each for each in wait.prefixes)


def replay_here() -> None:
    """Entry point of the subprocess: apply the log read from stdin, and write the results and the state to stdout."""
    output = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # Redirect the plugin's prints to stderr, to keep them out of the results.
    place, options, entries, queries = codec.decode(sys.stdin.buffer.read())
    with output, closing(Factory(place, options)) as factory:
        replica = Replica(factory)
        results = replica.replay([(kind, term, payload) for kind, term, payload in entries])
        output.write(codec.encode([results, replica.state(queries)], codec.SNAPSHOT_DEPTH + 10))
