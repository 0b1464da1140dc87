"""The command line for the searches in tests/proof, which run each seed in a temporary directory."""

import argparse
import logging
import os
import shutil
import sys
import tempfile
from collections import Counter
from pathlib import Path

SHARED_MEMORY = "/dev/shm"
NEEDED_BYTES = 2 << 30  # One seed of full_disks.py takes up to 1.3 GB.  A container has 64 MB by default.


def _directory_in_memory():
    """Return shared memory, where a sync is free, or None if it is too small or TMPDIR names another place."""
    if "TMPDIR" in os.environ or not os.access(SHARED_MEMORY, os.W_OK):
        return None
    return SHARED_MEMORY if shutil.disk_usage(SHARED_MEMORY).free >= NEEDED_BYTES else None


def main(search, description):
    """Run `search(seed, directory)` for each seed, and print the sum of the counters that it returns."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--start", type=int, default=0)
    parser.add_argument("--seeds", type=int, default=100)
    parser.add_argument("--log", action="store_true", help="show the nodes' logs")
    parser.add_argument("--keep-going", action="store_true", help="print each failure briefly, and go on")
    given = parser.parse_args()
    logging.basicConfig(level=logging.INFO if given.log else logging.CRITICAL + 1)
    seen, failed = Counter(), []
    parent = _directory_in_memory()
    for seed in range(given.start, given.start + given.seeds):
        with tempfile.TemporaryDirectory(dir=parent) as root:
            try:
                seen += search(seed, Path(root))
            except Exception as error:
                if not given.keep_going:
                    raise
                failed.append(seed)
                notes = getattr(error, "__notes__", ())
                print(f"FAILED {seed}: {type(error).__name__}: {error}", *notes, sep="\n    ", flush=True)
    for event, count in sorted(seen.items()):
        print(f"{count:5} {event.removeprefix('do_')}")
    if failed:
        sys.exit(f"{len(failed)} of {given.seeds} seeds failed: {failed}")
