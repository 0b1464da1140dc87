"""The safety check of a deployment: all answers that callers got must fit one linearizable history.

The state machine under test makes that easy to check.  Each write has a unique *token*, and appends a row with the
token, its outcome, and a hash over all rows so far (the chain).  The *head* is the number of rows and the last hash.
So an answer that shows a head identifies the entire history before it, and a read of all rows can be compared with
every earlier answer.
"""

from __future__ import annotations

from typing import NamedTuple

from raftplug.testing.simulation.deployments.editions import Rows
from raftplug.testing.simulation.report import Violation
from raftplug.testing.simulation.run import Run


class Answer(NamedTuple):
    """The answer that a caller got to one read or write.

    Attributes:
        text: a description of the call and its answer, as in the trace.
        after: the number of answers that were given before the call began.
        token: the write's unique token; None for a read.
        is_refused: whether the answer says that the write had no effect.
        outcome: the write's outcome, if the result shows it.
        head: the number of rows and the hash over them, if the answer shows them.
    """

    text: str
    after: int
    token: int | None = None
    is_refused: bool = False
    outcome: list[int] | None = None
    head: list[int] | None = None


class History:
    """Collects the answers of a run, and raises a Violation for one that is contradicted.

    Attributes:
        answers: all answers, in the order in which they were given.
        count: the highest row count that any answer has shown.
    """

    def __init__(self, run: Run) -> None:
        self.answers: list[Answer] = []
        self.count = 0
        self._run = run
        self._heads: dict[int, Answer] = {}  # By number of rows, the first answer that showed it.

    def add(self, answer: Answer) -> None:
        """Record an answer.  If an earlier answer showed the same row count, both must show the same hash."""
        self.answers.append(answer)
        if answer.head is None:
            return
        row_count, _ = answer.head
        self.count = max(self.count, row_count)
        first = self._heads.setdefault(row_count, answer)
        if first.head != answer.head:
            self._run.raise_soon(
                Violation(
                    f"contradicted: '{first.text}' by '{answer.text}': equal row counts must have equal hashes, but "
                    f"(count, hash) is {first.head} and {answer.head}"
                )
            )

    def check(self, who: str, rows: Rows, after: int) -> None:
        """Check `rows`, the result of a linearizable read at node `who`, against the first `after` answers.

        Those are the answers that were given before the read began.
        """
        places = {token: place for place, (token, _, _) in enumerate(rows, 1)}
        if len(places) != len(rows):
            repeated = [token for place, (token, _, _) in enumerate(rows, 1) if places[token] != place]
            raise Violation(
                f"exactly once: a call must not be repeated, but {who} has several rows for the calls {repeated}"
            )
        reached = [0]  # reached[n] is the last row that any of the first n answers has shown.
        for answer in self.answers[:after]:
            place = answer.head[0] if answer.head else places.get(answer.token, 0)
            if _is_contradicted(answer, rows, place, is_executed=answer.token in places):
                found = f"row {place}: {rows[place - 1]}" if 0 < place <= len(rows) else "no such row"
                raise Violation(
                    f"contradicted: '{answer.text}' by {who}, which has {found}; the history must agree with every "
                    "answer"
                )
            # A read must see all rows that were known when it began, and a write must come after them.
            known = reached[answer.after]
            earliest = known if answer.token is None else known + 1
            if not answer.is_refused and place < earliest:
                raise Violation(
                    f"linearizability: '{answer.text}' began after row {known} was known, so it must be at row "
                    f"{earliest} or later, but is at row {place}"
                )
            reached.append(max(reached[-1], place))


def _is_contradicted(answer: Answer, rows: Rows, place: int, *, is_executed: bool) -> bool:
    """Return whether the rows disagree with an answer that belongs to the row `place`, counted from 1."""
    is_write = answer.token is not None
    if is_write and is_executed == answer.is_refused:
        return True  # An acknowledged write is lost, or a refused one has taken effect.
    if place > len(rows):
        return True
    outcome, chain = rows[place - 1][1:] if place else (None, 0)
    if answer.head is not None and answer.head != [place, chain]:
        return True
    return answer.outcome is not None and outcome != str(answer.outcome)
