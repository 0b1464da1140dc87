"""Tests for `SealCheck`, which compares a replay with the archived seals (log entries with agreed outcome checksums).

A *waiver* records that the group accepted changed outcomes.  `OWN` is the replaying code.  Each entry's checksum is 0.
"""

from array import array
from types import SimpleNamespace
from zlib import crc32

import pytest

from raftplug import core
from raftplug.machine.fingerprint import STABLE
from raftplug.machine.identity import Code, Identity
from raftplug.offline.replay.seal_check import NotReproduced, SealCheck
from raftplug.replica.agreement.entries import Act, Seal, Sums
from raftplug.replica.agreement.seals import Seals

OWN, OTHER, THIRD, ANY = (
    Code(b"own code", "own"),
    Code(b"other...", "other"),
    Code(b"third...", "third"),
    Code(STABLE, ""),
)
FIRST = 2  # The position of the group's first SEAL entry.
WRONG = 1


def seal(index, code=OWN, is_unordered=False, **sums):
    right = crc32(bytes(4 * (index - FIRST)))
    return index + 1, Seal(Act.SEAL, code, Sums(index, right, right)._replace(**sums), is_unordered)


def waiver(position):
    return position, Seal(Act.WAIVE, OWN)


def execute(trail, last, digest=-1):
    checksums = array("I", [0] * (last - trail.last))
    trail.append(checksums, checksums, last, digest)


def begun(*seals, target=99, start=FIRST, accepts=False):
    waived = max((position for position, each in seals if each.act is Act.WAIVE), default=0)
    entries = [(position, each.encode()) for position, each in seals]
    span = SimpleNamespace(target=target, waived=waived, seal_entries=lambda: entries)
    agreement = None
    if start >= FIRST:
        trail = core.Trail(True)
        trail.begin(FIRST)
        execute(trail, start)
        agreement = [True, *OWN.plain(), trail.plain(), Seals(None).plain()]
    snapshot = SimpleNamespace(snapshot=SimpleNamespace(index=start), agreement=agreement)
    return SealCheck(span, snapshot, Identity(OWN), accepts)


def advance(check, digest=-1, tracks=False):
    execute(check.trail, check.limit(), digest)
    check.reach_limit(tracks)
    return check


@pytest.mark.parametrize("differing", [seal(10, results=WRONG), seal(10, digest=WRONG), seal(10, OTHER, orders=WRONG)])
def test_replay_raises_not_reproduced_if_a_result_order_or_state_checksum_differs_from_the_archive(differing):
    with pytest.raises(NotReproduced, match="differs"):
        advance(begun(differing), digest=7)


@pytest.mark.parametrize("matching", [seal(10, orders=WRONG), seal(10, OTHER, True, orders=WRONG)])
def test_replay_ignores_result_order_if_the_code_is_the_same_or_the_archive_marks_it_unordered(matching):
    assert advance(begun(matching), tracks=True).confirmed == 10


@pytest.mark.parametrize(
    ("sums", "own", "target", "is_shown"),
    [
        ({"digest": 7}, {"digest": 7}, 10, True),
        ({"digest": 7}, {"digest": 7}, 9, False),
        ({"digest": 7}, {}, 10, False),
        ({}, {"digest": 7}, 10, False),
        ({"digest": 0}, {"digest": 0}, 10, False),
        ({}, {"tracks": True}, 9, True),
        ({"results": -1}, {"tracks": True}, 10, False),
    ],
)
def test_replay_with_different_code_is_confirmed_only_by_a_state_digest_or_tracked_state_changes(
    sums, own, target, is_shown
):
    check = advance(begun(seal(10, OTHER, **sums), target=target), **own)
    assert (check.doubt is None, check.confirmed, check.own_seal) == (is_shown, target if is_shown else FIRST, FIRST)


@pytest.mark.parametrize(("target", "own_seal"), [(10, 10), (9, FIRST)])
def test_own_seal_is_the_last_replayed_index_whose_checksums_were_logged_by_the_same_code(target, own_seal):
    assert advance(begun(seal(10), target=target)).own_seal == own_seal


def test_not_reproduced_error_names_the_code_of_the_first_entries_that_could_not_be_confirmed():
    check = advance(begun(seal(10, OTHER), seal(20, THIRD, results=WRONG)))
    with pytest.raises(NotReproduced) as stop:
        advance(check)
    assert stop.value.code.label == "other"


@pytest.mark.parametrize(("code", "own_seal"), [(OWN, 0), (THIRD, FIRST)])
def test_replay_raises_not_reproduced_if_it_differs_from_the_changed_outcomes_the_group_accepted(code, own_seal):
    check = advance(begun(seal(10, code), waiver(20), seal(20, OTHER, results=WRONG)))
    with pytest.raises(NotReproduced):
        advance(check)
    assert check.own_seal == own_seal


@pytest.mark.parametrize("code", [OWN, OTHER])
def test_mismatch_that_the_group_accepted_is_cleared_only_if_the_replaying_code_ran_next(code):
    check = advance(begun(seal(10, results=WRONG), waiver(15), seal(20, code)))
    assert (advance(check).doubt is None) == (code is OWN)


def test_schema_author_is_empty_for_entries_with_discarded_checksums_or_stable_transitions():
    check = begun(seal(10, results=WRONG), seal(20, OTHER), waiver(25), seal(30))
    assert check.schema_author(5) == OWN.id
    advance(check)
    assert [check.schema_author(index) for index in (15, 25)] == [b"", OTHER.id]
    check = begun(waiver(25), seal(30))
    assert [check.schema_author(index) for index in (24, 25)] == [b"", OWN.id]
    assert begun(seal(10, ANY)).schema_author(5) == b""


@pytest.mark.parametrize(("code", "index", "is_refused"), [(OTHER, 6, True), (OTHER, 5, False), (OWN, 6, False)])
def test_accepting_changed_outcomes_does_not_cover_other_codes_entries_replayed_before_migrate(code, index, is_refused):
    check = begun(waiver(5), seal(10, code, results=WRONG), accepts=True)
    check.note_unmigrated(index)
    if is_refused:
        with pytest.raises(NotReproduced):
            advance(check)
    else:
        assert advance(check).doubt is not None


def test_entries_already_in_the_backup_count_as_verified_whichever_code_executed_them():
    check = begun(seal(10, OTHER), seal(20), start=10)
    assert (check.trail.verified, check.limit()) == (10, 20)
    assert advance(check).confirmed == 20


def test_replay_from_a_backup_older_than_outcome_checksums_is_verified_from_where_they_begin():
    assert begun(start=1).is_own(begun(start=1).start_author)
    check = begun((FIRST, Seal(Act.GRANT, OWN)), seal(10), start=1)
    assert (check.plain(), check.limit()) == (None, FIRST)
    check.reach_limit(False)
    assert advance(check).confirmed == 10


def test_finish_raises_not_reproduced_if_other_code_executed_final_entries_without_checksums():
    check = begun((3, Seal(Act.GRANT, OTHER)), (8, Seal(Act.REVOKE, OWN)))
    check.finish(FIRST)
    check.finish(8)
    with pytest.raises(NotReproduced, match="that code determined the outcome of entry 7"):
        check.finish(7)


def test_later_matching_checksums_do_not_confirm_earlier_entries_that_other_code_executed():
    assert advance(advance(begun(seal(10, OTHER), seal(20)))).confirmed == FIRST


def test_verified_index_advances_past_matching_checksums_and_accepted_mismatches():
    check = begun(seal(10), seal(20, OTHER), seal(30, results=WRONG), accepts=True)
    assert advance(check).trail.verified == 10
    check.note_unmigrated(15)
    advance(check, tracks=True)
    assert (advance(check).trail.verified, check.confirmed, check.own_seal) == (30, 20, 10)


def test_resumed_replay_remembers_which_code_produced_its_state_and_which_ran_the_next_entries():
    check = begun((FIRST, Seal(Act.GRANT, OTHER)), start=1)
    check.reach_limit(False)
    saved = SimpleNamespace(snapshot=SimpleNamespace(index=FIRST), agreement=check.plain())
    resumed = SealCheck(SimpleNamespace(seal_entries=list), saved, Identity(THIRD), False)
    assert (resumed.start_author.label, resumed.author(5).label) == ("own", "other")
