"""Rejects a class, or logs a warning, if its code has hazards: clocks, randomness and other nondeterminism.

A *hazard* is code that would give replicas different results, such as reading a clock.  The *basic* scan applies the
rules of release 0.3.0, and the *thorough* scan also applies all later rules.

A node must always be able to run the class that wrote its data.  So although the reported findings come from the
thorough scan, which gives the same results on every Python version, a class is rejected only if the basic scan also has
findings, that is, if release 0.3.0 would have rejected the class on this Python version.  A clock deep inside another
package causes only a warning, because it may be used just for logging or metrics.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from contextlib import suppress
from typing import Final
from weakref import WeakKeyDictionary

from raftplug._util.libraries import modules_in_own_packages
from raftplug.classes.scan.generators import warn_of_generators
from raftplug.classes.scan.hazards import IN_INIT
from raftplug.classes.scan.model_dicts import untracked_writes
from raftplug.classes.scan.scan import Finding, Scan
from raftplug.errors import UnsafeCode
from raftplug.typed.machine import DECLARED

_MAX_FINDINGS: Final = 10

_logger = logging.getLogger("raftplug")
# Findings already logged.  A class is scanned when defined and again on first use, but each finding is logged once.
_warned: WeakKeyDictionary[type, set[Finding]] = WeakKeyDictionary()


def check(kind: type, names: Iterable[str]) -> None:
    """Check the state-changing methods `names` of the class `kind`, and the code that they call, for hazards.

    This runs when the class is defined, so references to globals that do not exist yet are skipped.

    Raises:
        UnsafeCode: the methods have hazards.
    """
    for module in modules_in_own_packages(kind):
        _logger.warning("own_packages of %s ignores the module %s: list its name instead", kind.__name__, module)
    declared = getattr(kind, DECLARED, None)
    require_safe(kind, Scan(kind, names, declared.given() if declared else ()))


def require_safe(kind: type, scan: Scan, declared: Iterable[type] = ()) -> None:
    """Raise `UnsafeCode` if the class `kind` has hazards that are grounds for rejection, and warn about any others.

    `scan` is a finished scan in basic mode, which applies only the rules of release 0.3.0.  It is repeated here in
    thorough mode, with all later rules and the additional classes `declared`.  The class is rejected only if both modes
    find hazards, because a class that an earlier release accepted must still run.  Otherwise, each hazard is logged
    once per class.
    """
    declared = list(declared)
    distant: list[Finding] = []
    thorough = scan
    try:
        thorough = scan.thorough(declared, joins_all_branches=True)
        findings = list(thorough.findings)
        distant = [finding for finding in thorough.distant if finding not in findings]
        # The third scan reproduces the thorough mode of release 0.5.0, which saw fewer branches.  If that finds
        # nothing, then 0.5.0 accepted the class, so it must still be accepted.
        is_refused = bool(findings and scan.findings and scan.thorough(declared).findings)
    # The thorough scan can fail, because it inspects more application objects, and may meet newer Python bytecode.
    except Exception as error:
        _logger.warning("%s was only partly checked for clocks, randomness and I/O: %r", kind.__name__, error)
        findings = list(scan.findings)
        is_refused = bool(findings)
    if is_refused:
        # A nested class raises this inside a state machine, which stores it.  So no finding's text may change.
        raise UnsafeCode(f"{kind.__name__} would give replicas different states:{_listed(findings)}")
    writes: list[Finding] = []
    with suppress(Exception):  # This search only warns, so its failure must not affect the class either.
        writes = untracked_writes(thorough, declared)
    new = [finding for finding in (*findings, *writes, *distant) if finding not in _warned.get(kind, ())]
    if new:
        _warned.setdefault(kind, set()).update(new)
        _logger.warning("%s can give replicas different states:%s", kind.__name__, _listed(new))
    warn_of_generators(kind, thorough.functions)


def _listed(findings: list[Finding]) -> str:
    """Format the first `_MAX_FINDINGS` findings for a message, one per line, followed by general advice."""
    lines = "".join(f"\n  {finding}" for finding in findings[:_MAX_FINDINGS])
    if any("raftplug.logged." in finding.advice for finding in findings):
        lines += f"\nThe machine's __init__ has no time and no randomness: {IN_INIT}."
    return f"{lines}\nMark a function with @raftplug.unchecked if this affects neither the state nor a result."
