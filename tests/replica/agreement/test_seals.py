"""Tests for `Seals`, which reads committed SEAL entries, and `Trail`, the checksums that they are compared with.

`support.lone_replica.Replica` explains the log notation, such as "grant t | seal:2".
"""

from array import array
from zlib import crc32

import pytest

from raftplug.base.constants import CLAIM, NEVER, SEAL
from raftplug.errors import MalformedMessage
from raftplug.replica.agreement.entries import Act, Seal, seals_in
from support.lone_replica import FIXED, OTHER, OWN, Replica

cases = pytest.mark.parametrize


def summed(*checksums, seed=0):
    return crc32(array("I", checksums), seed)


def test_checksum_entry_is_ignored_if_it_is_malformed_or_covers_an_index_not_before_its_own(core):
    log = Replica("| grant seal:2 seal:2").log
    for payload in (b"", b"\6" + Seal(Act.SEAL, OWN).encode()[1:]):
        log.append(1, SEAL, payload)
    assert [at for at, _ in seals_in(log, 1, 5)] == [3] and not [*seals_in(log, 7, 7)]
    assert [act for act in Act if core.may_change(SEAL, bytes([act]))] == [Act.COMPARE, Act.WAIVE]
    assert not core.may_change(SEAL, b"")


def test_permission_to_answer_early_ends_at_its_first_revocation_not_at_a_second_one():
    assert Replica("grant t revoke t revoke").seals.grant == (OWN, 1, 3)
    assert Replica().write("t revoke", commits=False).seals.newest_grant() == (OWN, 1, 3)


def test_loading_an_older_snapshot_restores_neither_outdated_permissions_nor_discarded_checksums():
    a = Replica("grant t")
    saved = a.verifier.plain()
    a.write("seal:2 waive t seal:5 grant* seal:1").verifier.update()
    a.verifier.load(2, saved)
    assert a.seals.grant == (OTHER, 7, NEVER)
    a.seals.scan(4, 1)
    assert a.seals.grant == (OTHER, 7, NEVER) and not a.seals.pending
    a.verifier.update()
    assert [seal.sums.index for seal in a.seals.pending] == [a.seals.sealed] == [5]


def test_checksum_entry_is_ignored_if_an_earlier_one_already_covers_its_index():
    a = Replica("grant t t").write("seal:3").write("seal:3* seal:2*", (1, 1)).apply()
    assert (a.trail.verified, a.seals.sealed, a.verifier.needed_code) == (3, 3, None)


def test_permission_to_answer_early_is_restored_from_a_snapshot_even_if_the_log_lacks_it():
    a = Replica("grant | t").write("grant", commits=False)
    a.agreement.loaded(1, Replica("grant | t grant grant*").verifier.plain())
    assert a.seals.newest_grant() == (OTHER, 4, NEVER) and a.trail.proof == 2
    assert Replica("grant t t").trail.proof == 1


@cases("jobs", [[(5, 4)], [(2, 2), (3, 2), (4, 4), (5, 4)], [(3, 2), (5, 4)]])
def test_claimed_checksums_end_at_the_last_state_change_however_the_entries_are_batched(core, jobs):
    trail = core.Trail(True)
    trail.begin(1)
    for last, changed in jobs:
        checksums = array("I", range(trail.last + 1, last + 1))
        trail.append(checksums, checksums, changed, 0 if changed > trail.last else 9)
    assert CLAIM.unpack(trail.claim())[:4] == trail.sums_at(4) == (4, summed(2, 3, 4), summed(2, 3, 4), 0)


@cases(("sealed", "seed"), [(7, 7), (-1, 0)])
def test_running_checksums_continue_from_the_agreed_values_once_those_are_accepted(sealed, seed):
    trail = Replica("grant | t t n").apply(digest=5).apply().apply().trail
    trail.accept(2, sealed, sealed)
    assert trail.sums_at(3) == (3, summed(3, seed=seed), summed(4, seed=seed), -1) and not trail.digests
    trail.accept(4, 0, 0)
    assert trail.changed == 4


@cases(("on_disk", "results"), [(1, summed(2)), (2, -1)])
def test_result_checksum_is_unknown_for_entries_that_an_on_disk_machine_had_already_applied(on_disk, results):
    a = Replica("grant t", FIXED, on_disk=on_disk)
    assert a.trail.sums_at(2) == (2, results, -1, -1) and not a.trail.plain()[6]


@cases(("saved_by", "code", "orders"), [(OWN, OWN, [3]), (FIXED, OWN, [0]), (OWN, FIXED, [])])
def test_result_order_checksums_are_saved_per_entry_unless_the_machine_has_stable_transitions(saved_by, code, orders):
    trail = Replica(code=code).trail
    trail.load(2, Replica("grant t", saved_by).trail.plain())
    assert [*array("I", trail.plain()[6])] == orders


@cases(("verified", "changed", "count"), [(0, 1, 2), (1, 3, 1), (1, 2, 2)])
def test_a_snapshot_with_inconsistent_checksums_is_refused(verified, changed, count):
    verifier = Replica("grant t").verifier
    saved = verifier.plain()
    saved[3] = [verified, changed, 0, 0, 0, bytes(4 * count), b"", []]
    with pytest.raises(MalformedMessage):
        verifier.load(2, saved)
