"""Failure detection, succession and election backoff."""

from mutants.mutant import Mutant

_TEST = "tests/node/test_failover.py::test_"

MUTANTS = (
    Mutant(
        "a report shortens a candidate's wait despite leases",
        "node/succession.py",
        "Succession.on_report",
        " and not self._settings.lease_ms",
        "",
        tests=(_TEST + "with_leases_a_report_shortens_no_wait",),
    ),
    Mutant(
        "a doubt shortens a voter's refusal despite leases",
        "core/raft.py",
        "Raft.doubt_leader",
        "not self._lease",
        "True",
        tests=(_TEST + "with_leases_a_report_shortens_no_wait",),
    ),
    Mutant(
        "voters protect a leader that is gone",
        "node/succession.py",
        "Succession.begin",
        "driver.raft.doubt_leader()",
        "pass",
        tests=(_TEST + "the_successor_is_elected_at_once_in_one_term",),
    ),
    Mutant(
        "all successors campaign at once",
        "node/succession.py",
        "Succession._plan_rounds",
        "order.index(driver.id)",
        "0",
        tests=(_TEST + "the_successor_is_elected_at_once_in_one_term",),
    ),
    Mutant(
        "a successor tries only once",
        "node/succession.py",
        "Succession._plan_rounds",
        "range(_ROUNDS)",
        "range(1)",
        tests=(_TEST + "a_late_report_to_a_follower_that_lags_delays_the_election_by_a_round",),
    ),
    Mutant(
        "a peer is dead although another node hears it",
        "node/probes.py",
        "Probes._take_answers",
        "ALIVE if is_heard",
        "DEAD if is_heard",
        tests=(_TEST + "a_peer_that_another_node_hears_is_not_dead[python]",),
    ),
    Mutant(
        "a peer is dead without confirmation",
        "node/probes.py",
        "Probes._judge",
        "answers == {DEAD}",
        "answers <= {DEAD}",
        tests=(_TEST + "an_isolated_node_declares_nobody_dead_and_counts_its_failed_proposals[python]",),
    ),
    Mutant(
        "a new leader tells no client",
        "wire/leader_news.py",
        "Subscribers.tell",
        "now < expiry",
        "False",
        tests=(_TEST + "a_client_learns_of_the_new_leader_before_its_retry_timer",),
    ),
    Mutant(
        "elections do not back off",
        "node/campaigns.py",
        "Campaigns.back_off",
        "self._backoff_us(driver)",
        "0",
        tests=(_TEST + "elections_back_off_until_a_slow_network_has_a_lasting_leader[python]",),
    ),
)
