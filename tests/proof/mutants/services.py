"""Services of plugins beside a node."""

from mutants.mutant import Mutant

SERVICES = "node/services.py"
_TESTS = "tests/node/test_services.py::"
_RESTARTS = (_TESTS + "test_a_service_that_ends_is_started_again_later_each_time_and_the_others_go_on",)
_TCP = (_TESTS + "test_a_service_answers_over_tcp_for_its_group_and_ends_with_its_node",)

MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        "the pause before a service is started again does not grow",
        SERVICES,
        "Services._keep",
        "min(2 * pause, _BACKOFF_S[1])",
        "pause",
        tests=_RESTARTS,
    ),
    Mutant(
        "a service that exits ends the others",
        SERVICES,
        "Services._run",
        "except BaseException as error:",
        "except Exception as error:",
        tests=(_TESTS + "test_a_task_of_a_service_that_exits_ends_no_other_service",),
    ),
    Mutant(
        "a node that stops does not cancel its services",
        SERVICES,
        "Services._serve",
        "task.cancel()",
        "pass",
        tests=_TCP,
    ),
    Mutant(
        "services of every group are shown",
        SERVICES,
        "Services.status",
        "if each.group == group",
        "",
        tests=_TCP,
    ),
    Mutant(
        "a blocked event loop of services looks sound",
        SERVICES,
        "Services.status",
        '"blocked" if is_blocked else ',
        "",
        tests=(_TESTS + "test_a_service_that_blocks_its_loop_delays_no_proposal_and_status_says_so",),
    ),
    Mutant(
        "a start that failed ends the services of the next one",
        SERVICES,
        "Services.stop",
        "        if self._thread is None:\n            return\n",
        "",
        tests=(_TESTS + "test_the_services_of_a_node_that_had_to_wait_for_its_transport_run",),
    ),
    Mutant(
        "a child keeps the ports of its parent's services",
        SERVICES,
        "Services.prepare",
        "forks.follow(self)",
        "pass",
        tests=(_TESTS + "test_a_forked_child_does_not_keep_the_port_of_its_parents_service",),
    ),
    Mutant(
        "status tells the password of a service",
        SERVICES,
        "_Service.__init__",
        "urls.build(parts.scheme, parts.host, parts.port, parts.path)",
        "self.url",
        tests=(_TESTS + "test_status_and_log_tell_no_secret_of_a_services_url",),
    ),
)
