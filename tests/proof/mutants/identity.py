"""Whose frames and requests count: the cluster's id, recorded requests, lost acknowledgements."""

from mutants.mutant import Mutant

FOUNDING = "replica/members/cluster_identity.py"
SENDERS = "node/trust/incarnations.py"
LOOP = "node/loop.py"
RAFT = "core/raft.py"
RECOVERY = "offline/recovery.py"
APPLY = "replica/apply/applier.py"

_FOREIGN = ("foreign_frames", "crash")
_TESTS = "tests/node/start/test_founding.py::test_"

MUTANTS = (
    Mutant(
        "a frame of another cluster is believed",
        FOUNDING,
        "ClusterIdentity.judge",
        "return UNKNOWN if frame.cluster_id == self.names else FOREIGN",
        "return BELIEVED",
        faults=_FOREIGN,
    ),
    Mutant(
        "a founder believes processes that did not greet it",
        FOUNDING,
        "ClusterIdentity.judge",
        "if self._greeted.get(frame.source) != frame.nonce:",
        "if False:",
        faults=_FOREIGN,
    ),
    Mutant(
        "a greeting of an earlier process counts",
        FOUNDING,
        "ClusterIdentity.judge",
        "item.kind == GREETING and item.body == self._greeting",
        "item.kind == GREETING",
        faults=_FOREIGN,
    ),
    Mutant(
        "a founder does not ask a node that has restarted to greet it",
        FOUNDING,
        "ClusterIdentity.judge",
        "self._last_ids.pop(frame.source, None)",
        "pass",
        tests=(_TESTS + "member_without_the_cluster_id_still_forms_a_quorum_after_its_peer_restarts[python]",),
    ),
    Mutant(
        "a founder answers with the names only",
        FOUNDING,
        "ClusterIdentity.id_for",
        "return self.id or self._last_ids.get(target, self.names)",
        "return self.id or self.names",
        tests=(_TESTS + "initial_member_without_the_cluster_id_forms_a_quorum_with_one_that_has_it[python]",),
    ),
    Mutant(
        "one frame uses up the sequences of a node",
        "node/trust/admission.py",
        "Admission._is_new",
        "process.newest += self._ahead",
        "process.newest = sequence",
        tests=(
            _TESTS
            + "forged_frame_with_a_high_sequence_number_does_not_block_the_real_sender[python-9223372036854775806]",
        ),
    ),
    Mutant(
        "a node whose frames are far behind is not told so",
        "node/trust/handshake.py",
        "Handshake.renew",
        "if not is_client(source) and may_answer(items):",
        "if False:",
        tests=(_TESTS + "forged_frame_with_a_high_sequence_number_does_not_block_the_real_sender[python-2000]",),
    ),
    Mutant(
        "an id that the cluster had before a recovery is taken",
        "replica/members/directory_ids.py",
        "DirectoryIds.learn_cluster_id",
        "if found and (leader == self._raft.id or cluster_identity.may_be(found, leader)):",
        "if found:",
        tests=(_TESTS + "node_that_joins_a_recovered_cluster_adopts_the_latest_cluster_id[python-False]",),
    ),
    Mutant(
        "an id from before a recovery is taken when the leader has restarted",
        FOUNDING,
        "ClusterIdentity.may_be",
        "self._last_ids.get(source)",
        "self._last_ids.get(source, self.names)",
        tests=(_TESTS + "node_that_joins_a_recovered_cluster_adopts_the_latest_cluster_id[python-True]",),
    ),
    Mutant(
        "transitions are acknowledged before the cluster has an id",
        "replica/members/directory_ids.py",
        "DirectoryIds.awaits_cluster_id",
        "return self._cluster_identity is not None and self._cluster_identity.id is None",
        "return False",
        tests=(_TESTS + "nothing_is_acknowledged_before_the_cluster_has_an_id[python-one_down]",),
    ),
    Mutant(
        "a founder takes part in a cluster with another directory under its id",
        "replica/members/directory_ids.py",
        "DirectoryIds.check_initial_member",
        "if not self.joined and",
        "if self.joined and",
        tests=(_TESTS + "wiped_member_that_bootstraps_again_stops_and_suggests_members_replace[python]",),
    ),
    Mutant(
        "the cluster's id is not on the disk",
        LOOP,
        "NodeLoop.learn_cluster",
        "self._storage.set_cluster_id(id, self._storage.identity.replaced)",
        "pass",
        tests=(_TESTS + "cluster_id_survives_a_restart_and_replayed_bootstrap_frames_are_ignored[python]",),
    ),
    Mutant(
        "a recovered cluster keeps its id",
        RECOVERY,
        "recovered_id",
        "return cluster_id_of(",
        "return identity.cluster_id or cluster_id_of(",
        tests=(_TESTS + "recovered_cluster_has_a_new_id_and_ignores_the_lost_nodes[python]",),
    ),
    Mutant(
        "two nodes recover a cluster to one and the same",
        RECOVERY,
        "recovered_id",
        'identity.cluster_id, {identity.node: identity.directory_id + identity.boot.to_bytes(8, "little")}',
        "identity.cluster_id, {}",
        tests=(_TESTS + "separate_recoveries_on_two_nodes_create_different_cluster_ids[python]",),
    ),
    Mutant(
        "members are changed for any configuration",
        "replica/members/membership.py",
        "Membership._reach",
        "if target != now and index != raft.configuration_index:",
        "if False:",
        tests=(_TESTS + "replayed_membership_change_request_has_no_effect[python-False]",),
    ),
    Mutant(
        "a request hands leadership over again within its term",
        "replica/dispatch.py",
        "Requests._answer",
        "if (term, transfers) == (self._raft.term, leadership.transfers):",
        "if term == self._raft.term:",
        tests=(_TESTS + "repeated_leadership_transfer_request_is_refused[python]",),
    ),
    Mutant(
        "a client that was forgotten raises no floor",
        SENDERS,
        "Incarnations._judge_client",
        "self._floor = max(self._floor, boot)",
        "pass",
        tests=(_TESTS + "replayed_requests_have_no_effect_even_after_the_nodes_have_forgotten_their_client[python]",),
    ),
    Mutant(
        "one message raises a term to the end",
        RAFT,
        "Raft._become_follower",
        "self._enter_term(term if term - self.term < TERMS_AHEAD else self.term + TERMS_AHEAD, None)",
        "self._enter_term(term, None)",
        tests=("tests/core/test_raft.py::test_message_with_a_huge_term_raises_the_term_by_a_bounded_step[python-6]",),
    ),
    Mutant(
        "what a message of a term far ahead says counts",
        RAFT,
        "Raft.step",
        "return  # Later messages raise the term",
        "pass  #",
        tests=("tests/proof/test_scenarios.py::test_raft_scenario_matches_its_transcript[python-forged_term]",),
    ),
    Mutant(
        "a late rejection is taken for a loss",
        RAFT,
        "Raft._doubt",
        "elif answered >= progress.doubted:",
        "else:",
        tests=(
            "tests/proof/test_scenarios.py::test_raft_scenario_matches_its_transcript[python-acknowledged_entries_are_lost]",
        ),
    ),
    Mutant(
        "a node that lost what it acknowledged is not told",
        "replica/members/directory_ids.py",
        "DirectoryIds.notice_loss",
        "self._send(source, DISPLACED, incarnation(directory_id, nonce))",
        "pass",
        tests=(
            "tests/node/trust/test_identity.py::test_follower_that_lost_acknowledged_entries_is_reported_and_stops[python]",
        ),
    ),
    Mutant(
        "an entry that cannot be decoded stops the replica",
        APPLY,
        "Applier._apply_entry",
        "except MalformedMessage as error:",
        "except KeyError as error:",
        tests=(
            "tests/replica/apply/test_apply.py::test_undecodable_entry_stops_no_replica_even_when_replayed_after_a_restart",
        ),
    ),
    Mutant(
        "members that no version can read stop the replica",
        RAFT,
        "Raft._adopt",
        "except MalformedMessage:",
        "except KeyError:",
        tests=(
            "tests/proof/test_scenarios.py::test_raft_scenario_matches_its_transcript[python-entry_without_members]",
        ),
    ),
    Mutant(
        "who is refused for what it answered is not told why",
        SENDERS,
        "may_answer",
        " or kind == INCARNATIONS",
        "",
        tests=(
            "tests/node/trust/test_identity.py::test_outdated_directory_is_refused_even_after_more_restarts_than_one_frame_can_list[python]",
        ),
    ),
    Mutant(
        "a Replica without its storage is admitted",
        "replica/acquaintances.py",
        "Acquaintances.admits",
        "self._storage_ids[peer] != frame.directory_id",
        "False",
        tests=(
            "tests/project/test_little_raft.py::test_replica_restarted_without_storage_is_refused_by_each_replica_that_knew_it",
        ),
    ),
    Mutant(
        "a Replica greets nobody",
        "replica/acquaintances.py",
        "Acquaintances.greet",
        "if storage_id is None:",
        "if False:",
        tests=(
            "tests/project/test_little_raft.py::test_replica_restarted_without_storage_is_refused_by_each_replica_that_knew_it",
        ),
    ),
)
