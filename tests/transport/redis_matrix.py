"""Fails over under load on {one server, Sentinel, Redis Cluster} x {plain, password, ACL, TLS}.

Usage: python tests/transport/redis_matrix.py [SERVER_BINARY]
"""

import itertools
import logging
import sys
import tempfile
import traceback
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from support import shapes
from support.failovers import fail_over_under_load


def passes(kind, access):
    with tempfile.TemporaryDirectory() as directory:
        try:
            fail_over_under_load(kind, Path(directory), access, *sys.argv[1:])
        except Exception:
            print(kind.__name__, access, "FAILED", traceback.format_exc(), flush=True)
            return False
    print(kind.__name__, access, "ok", flush=True)
    return True


if __name__ == "__main__":
    logging.getLogger("raftplug").setLevel(logging.ERROR)
    cells = itertools.product((shapes.Single, shapes.Sentinel, shapes.Cluster), shapes.ACCESS)
    sys.exit([passes(*cell) for cell in cells].count(False))
