"""The one place where `_compat` is plugged into the rules about a machine's code.

Today `_util/libraries.py` says whose code a module is.  Releases 0.4.0 and 0.5.0 decided that differently, and their
answers are in stored data: in the fingerprints of logged entries, in the outcomes of failed calls, and in the set of
classes that an object may hold.  Code that has to reproduce such data gets the old rules from here.
"""

from raftplug._compat.libraries import (
    contents_in_050,
    data_in_050,
    is_own_in_040,
    is_own_in_050,
    release_in_040,
    roots_of,
)

__all__ = ["contents_in_050", "data_in_050", "is_own_in_040", "is_own_in_050", "release_in_040", "roots_of"]
