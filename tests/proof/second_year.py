"""A virtual year of each plugin and of a class, through their real clients, with small bounds.

    python tests/proof/second_year.py --start 0 --seeds 100 --keep-going

Names come and go, clients restart, weeks pass in silence, leaders stop or crash, and outages outlast every timeout.
Each acknowledged effect happens once and on time, what an error says about its call is true, and a program whose live
data stays constant is never refused.  The seed selects one of the workloads in `year/`.  The output counts how often
each bound was reached, and a failure prints its seed and its last acts.
"""

from __future__ import annotations

import sys
from collections import Counter
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from support import seeded
from year.classes import Keyed, Single
from year.kv import Kv
from year.primitives import Primitives
from year.queues import Queues
from year.sql import Sql
from year.workload import Workload
from year.world import DAY, HOUR, World, open_world

WORKLOADS = (Kv, Primitives, Queues, Sql, Single, Keyed)
SILENCES_S = (2 * HOUR, 5 * DAY, 30 * DAY, 100 * DAY)
ACTS_PER_ROUND = 2


def live(world: World, workload: Workload) -> None:
    """Alternate between work and silence for a year."""
    draw = world.random
    end = world.now() + 365 * DAY
    acts = [name for name in dir(workload) if name.startswith("do_")]
    workload.connect()
    workload.set_up()
    while world.now() < end:
        if not world.deadlines:
            workload.set_deadline()
        for name in draw.choices(acts, k=ACTS_PER_ROUND):
            world.note(name.removeprefix("do_"))
            getattr(workload, name)()
            world.effects.compare(workload.collect())
        world.observe()
        world.rest(draw.choice(SILENCES_S))
        if draw.random() < 0.4:
            world.change_leader()  # Before any write, which would log the time.
        if draw.random() < 0.3:
            world.restart_client()
            workload.connect()
    world.effects.compare(workload.collect())


def search(seed: int, root: Path) -> Counter[str]:
    """Run one seed; returns the bounds that it reached, its faults, and how its calls ended."""
    kind = WORKLOADS[seed % len(WORKLOADS)]
    with open_world(kind, seed, root) as world:
        workload = kind(world)
        try:
            live(world, workload)
        except BaseException as error:
            error.add_note(f"seed {seed}, {kind.__name__}, after {len(world.acts)} acts: {', '.join(world.acts[-10:])}")
            raise
        finally:
            workload.close()
    return world.counts


if __name__ == "__main__":
    seeded.main(search, __doc__)
