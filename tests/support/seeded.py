"""The command line of a seeded search on data directories."""

import argparse
import logging
import tempfile
from collections import Counter
from pathlib import Path


def main(search, description):
    """Run `search(seed, directory)` for each seed, and print the sum of the counters that it returns."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--start", type=int, default=0)
    parser.add_argument("--seeds", type=int, default=100)
    parser.add_argument("--log", action="store_true", help="show the nodes' logs")
    given = parser.parse_args()
    logging.basicConfig(level=logging.INFO if given.log else logging.CRITICAL + 1)
    seen = Counter()
    for seed in range(given.start, given.start + given.seeds):
        with tempfile.TemporaryDirectory() as root:
            seen += search(seed, Path(root))
    for event, count in sorted(seen.items()):
        print(f"{count:5} {event.removeprefix('do_')}")
