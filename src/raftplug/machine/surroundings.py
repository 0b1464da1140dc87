"""Fingerprints the host properties that results may depend on: floating-point math, time zones and `python -O`.

Each property is included only if the code uses it.  It is identified by its behavior or its data, not by a version.
"""

from __future__ import annotations

import math
import os
import re
import sys
from array import array
from collections.abc import Callable, Iterable
from functools import cache
from hashlib import sha256
from typing import Any, Final

from raftplug.inspection.distributions import read
from raftplug.inspection.sources import along

_INEXACT: Final = (
    *("exp", "exp2", "expm1", "log", "log2", "log10", "log1p", "cbrt", "erf", "erfc", "gamma", "lgamma"),
    *("sin", "cos", "tan", "asin", "acos", "atan"),
    *("sinh", "cosh", "tanh", "asinh", "atanh"),
)
_MAX_PROBES: Final = 8191


@cache
def arithmetic() -> str:
    """Return a hash of sample results of the C math functions, whose last bit depends on the library and the CPU."""
    points, results = [each / _MAX_PROBES for each in range(1, _MAX_PROBES)], array("d")
    wide = [1 + 40 * each for each in points]
    for name in _INEXACT:
        results.extend(map(getattr(math, name), points if name in ("asin", "acos", "atanh") else points[::2] + wide))
    for function in (math.pow, math.atan2, math.hypot):
        results.extend(map(function, wide, reversed(wide)))
    return sha256(results).hexdigest()


def zones() -> str:
    """Return a hash of the time zone files that `zoneinfo` would load."""
    import zoneinfo

    packaged = [f"{path}/zoneinfo" for module in along("tzdata") for path in module.get("__path__", ())]
    digest = sha256()
    for name in sorted(zoneinfo.available_timezones() - {"localtime"}):
        found = (read(os.path.join(root, name)) for root in (*zoneinfo.TZPATH, *packaged))
        digest.update(name.encode() + next(filter(None, found), b""))
    return digest.hexdigest()


_PROBES: Final[dict[str, Callable[[], Any]]] = {
    rf"math(\.({'|'.join(_INEXACT)}|acosh|atan2|pow|hypot|dist|\*))?|statistics(\.(geometric_mean|NormalDist|kde\w*|\*))?"
    r"|(cmath|numpy|scipy|pandas)\b.*|\*\*|(.*\.)?(_*i?r?pow_*|gauss|\w+variate)": arithmetic,
    r"zoneinfo\b.*|dateutil\.tz\b.*|.*\.astimezone": zones,
    r"assert|__debug__": lambda: __debug__,
}
_DOCSTRINGS: Final = r"\.?__doc__|inspect\.getdoc"


def surroundings(uses: Iterable[str], docstrings: Any) -> list[Any]:
    """Return values that identify the host properties on which code depends, given the fields of its `Syntax`."""
    text, probes = "\n".join(uses), _PROBES.copy()
    probes[_DOCSTRINGS] = lambda: sys.flags.optimize < 2 and docstrings
    return [probe() for names, probe in probes.items() if re.search(f"^(?:{names})$", text, re.MULTILINE)]
