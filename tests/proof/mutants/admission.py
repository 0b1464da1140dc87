"""Admission of frames."""

from mutants.mutant import Mutant

_TESTS = "tests/node/test_admission.py::test_"

MUTANTS = (
    Mutant(
        "a duplicate is admitted",
        "node/admission.py",
        "Process.take",
        "sequence <= self._window[slot]",
        "sequence < self._window[slot]",
        tests=(_TESTS + "a_refused_request_never_takes_effect_through_a_duplicate[python]",),
    ),
    Mutant(
        "an overtaken frame is dropped",
        "node/admission.py",
        "Process.take",
        "self._window[slot]:",
        "self.newest:",
        tests=(_TESTS + "a_frame_is_admitted_once_in_any_order[python]",),
    ),
    Mutant(
        "a frame is admitted again once its slot is reused",
        "node/admission.py",
        "Process.take",
        "sequence <= self",
        "sequence == self",
        tests=(_TESTS + "a_frame_is_admitted_once_in_any_order[python]",),
    ),
    Mutant(
        "another key resets the replay window",
        "node/admission.py",
        "Admission._identify",
        "process.boot != frame.boot",
        "True",
        tests=(_TESTS + "a_frame_is_admitted_once_in_any_order[python]",),
    ),
    Mutant(
        "a known header needs no MAC",
        "node/admission.py",
        "Admission.admit",
        " or not self._is_authentic(data)",
        "",
        tests=(_TESTS + "a_known_header_admits_no_damaged_frame[python]",),
    ),
    Mutant(
        "a known header admits frames for other nodes",
        "node/admission.py",
        "Admission.admit",
        " or not has_ids(data, process.ids)",
        "",
        tests=(_TESTS + "a_known_header_admits_no_damaged_frame[python]",),
    ),
    Mutant(
        "a succeeded incarnation stays cached",
        "node/admission.py",
        "Admission._forget",
        "self._by_origin.pop(process.origin, None)",
        "pass",
        tests=(_TESTS + "late_frames_from_before_a_restart_are_refused_and_no_problem[python]",),
    ),
    Mutant(
        "an active client is evicted",
        "node/admission.py",
        "Admission._hear",
        "process.refresh()",
        "pass",
        tests=(_TESTS + "only_silent_clients_are_evicted_and_their_frames_stay_refused[python]",),
    ),
    Mutant(
        "an evicted client stays cached",
        "node/admission.py",
        "Admission._identify",
        "self._forget(incarnations.forgotten)",
        "pass",
        tests=(_TESTS + "only_silent_clients_are_evicted_and_their_frames_stay_refused[python]",),
    ),
    Mutant(
        "a refusal stays a problem",
        "node/refusals.py",
        "Refusals.problems",
        " if now < until",
        "",
        tests=(_TESTS + "a_refusal_is_a_problem_for_less_than_ten_seconds[python]",),
    ),
    Mutant(
        "a late frame redirects a client to a dead process",
        "client/loop.py",
        "ClientLoop._receive",
        "frame.boot >= self._boots.get(frame.source, 0)",
        "True",
        tests=(_TESTS + "a_client_addresses_the_running_process_whatever_frame_came_last[python]",),
    ),
    Mutant(
        "a client never addresses a process with a lower boot",
        "client/loop.py",
        "ClientLoop._take_reply",
        "code == UNKNOWN",
        "False",
        tests=(_TESTS + "a_client_addresses_the_running_process_whatever_frame_came_last[python]",),
    ),
)
