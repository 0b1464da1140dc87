"""`raftplug sim`: runs the simulator with a range of seeds, and prints how to replay each seed that fails."""

from __future__ import annotations

import gc
import hashlib
import logging
import sys
import time
from collections import Counter
from collections.abc import Sequence
from itertools import count, islice
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Any

import click

from raftplug.cli import options, output

if TYPE_CHECKING:
    from raftplug.testing.simulation import Report


@click.command("sim")
@click.option("--seeds", type=click.IntRange(1, 10**9), default=100, show_default=True, help="Number of seeds to run.")
@click.option("--start", type=click.IntRange(0), default=0, show_default=True, help="First seed.")
@click.option("--seed", type=click.IntRange(0), help="Run only this seed.")
@click.option("--nodes", type=click.IntRange(1, 9), default=5, show_default=True, help="Number of nodes.")
@click.option(
    "--events",
    type=click.IntRange(1, 10**9),
    help="Number of events before the faults stop and liveness is checked. Default: 8,000.",
)
@click.option("--long", "long_profile", is_flag=True, help="Run at least 1,000 client operations and 30,000 events.")
@click.option("--faults", help="Comma-separated faults to inject. Default: chosen by each seed.")
@click.option("--alarms", is_flag=True, help="Run only seeds that exercise logged time, waits and watches.")
@click.option(
    "--deployments", is_flag=True, help="Restart nodes with changed code, and check that every response stays valid."
)
@click.option("--scenario", help="Scenario of --deployments, such as unedited or paced. Default: chosen by each seed.")
@click.option(
    "--core",
    type=click.Choice(["cython", "python"]),
    help="Implementation of the Raft core. Default: the one that this process loaded.",
)
@click.option(
    "--trace", type=click.Path(dir_okay=False, path_type=Path), help="Write a readable trace of --seed to this file."
)
@options.as_json
def command(
    seeds: int,
    start: int,
    seed: int | None,
    nodes: int,
    events: int | None,
    long_profile: bool,
    faults: str | None,
    alarms: bool,
    deployments: bool,
    scenario: str | None,
    core: str | None,
    trace: Path | None,
    as_json: bool,
) -> None:
    """Run deterministic simulations with fault injection.

    Complete nodes and clients run in one thread on a simulated clock, network and disk. A seed gives the same trace
    every time, on both cores. Raft's invariants are checked after every event. At the end the faults stop, and a
    majority must elect a leader, commit and converge. If any check fails, the exit code is 1, and each failing seed is
    printed with the command that replays it.

    \b
    Example:
      raftplug sim --seeds 300
      raftplug sim --seeds 100 --alarms
      raftplug sim --seeds 100 --deployments
      raftplug sim --seeds 100 --deployments --scenario refactorings
      raftplug sim --seed 17 --trace trace.txt
    """
    from raftplug import core as cores
    from raftplug.testing.simulation import EVENTS, FAULTS, Deployment, Simulation
    from raftplug.testing.simulation.deployments.faults import FAULTS as DEPLOYMENT_FAULTS
    from raftplug.testing.simulation.plan import draw
    from raftplug.testing.simulation.report import PATHS

    if trace is not None and seed is None:
        raise click.UsageError("--trace needs --seed: a trace covers a single run")
    if alarms and (seed is not None or faults is not None):
        raise click.UsageError("--alarms cannot be combined with --seed or --faults")
    has_nodes = click.get_current_context().get_parameter_source("nodes") is click.core.ParameterSource.COMMANDLINE
    if deployments and (has_nodes or events or long_profile or faults is not None or alarms):
        raise click.UsageError("--deployments cannot be combined with --nodes, --events, --long, --faults or --alarms")
    if scenario is not None and not deployments:
        raise click.UsageError("--scenario needs --deployments")
    kinds = DEPLOYMENT_FAULTS if deployments else FAULTS
    chosen = None if faults is None else _faults_in(faults)
    limit = events or (30_000 if long_profile else EVENTS)
    given: dict[str, Any] = {"core": cores.load(core or cores.name), "nodes": nodes}
    if long_profile:
        given |= {"operations": 1_050, "clients": 6}
    logging.getLogger("raftplug").setLevel(logging.CRITICAL)  # Most log records would only report the injected faults.

    gc.set_threshold(50_000, 20, 100)  # Few objects are in cycles; by default the GC takes a tenth of the run time.

    def run(number: int, names: tuple[str, ...] | None, most: int, keep: bool = False) -> Report:
        if deployments:
            return Deployment(number, core=given["core"], scenario=scenario, keep_trace=keep).run()
        return Simulation(number, faults=names, events=most, keep_trace=keep, **given).run()

    numbers: Sequence[int] = range(start, start + seeds) if seed is None else range(seed, seed + 1)
    if alarms:
        fitting = (each for each in count(start) if draw(each, Random(each), nodes, 0, None).has_alarms)
        numbers = [*islice(fitting, seeds)]
    total, counted, failing, digest = 0, Counter[str](), [], hashlib.sha256()
    has_tail = given["core"].name == cores.name == "cython"
    paths = Counter({name: 0 for name in PATHS if not deployments and (has_tail or name != "tail_commit")})
    answers = 0
    began = time.monotonic()
    with click.progressbar(numbers, file=sys.stderr, hidden=not sys.stderr.isatty(), label="seeds") as progress:
        for number in progress:
            report = run(number, chosen, limit, keep=trace is not None)
            total += report.events
            answers += report.acknowledged
            counted += report.faults
            paths.update(report.paths)
            digest.update(report.trace_sha256.encode())
            if trace is not None:
                trace.write_text("\n".join(report.trace) + "\n")
            if report.violation is not None and deployments:
                replay = f"raftplug sim --deployments --seed {number} --trace trace.txt"
                if scenario is not None:
                    replay += f" --scenario {scenario}"
                failing.append({"seed": number, "violation": report.violation, "replay": replay})
                output.note(f"seed {number}: {report.violation}: {replay}")
            elif report.violation is not None:
                names, most, shrunk = _shrink(run, report, chosen, limit)
                replay = f"raftplug sim --seed {number} --nodes {nodes} --events {most} --trace trace.txt"
                if long_profile:
                    replay += " --long"
                if names is not None:
                    replay += f" --faults {','.join(names)}"
                failing.append({"seed": number, "violation": shrunk.violation, "replay": replay})
                output.note(f"seed {number}: {shrunk.violation}: {replay}")
    rate = round(total / max(time.monotonic() - began, 1e-9))
    if as_json:
        output.emit_json(
            {
                "seeds": len(numbers),
                "events": total,
                "events_per_s": rate,
                "violations": failing,
                "faults": {name: counted[name] for name in kinds},
                **({"answers": answers} if deployments else {}),
                "paths": dict(paths),
                "trace_sha256": digest.hexdigest(),
            }
        )
    else:
        output.table(("fault", "times", "what"), [(name, counted[name], text) for name, text in kinds.items()])
        output.table(("path", "times", "what"), [(name, times, PATHS[name]) for name, times in paths.items()])
        if deployments:
            output.echo(f"{answers:,} answers")
        output.echo(f"{len(numbers):,} seeds, {total:,} events, {rate:,} a second; violations: {len(failing)}")
    if failing:
        raise click.exceptions.Exit(1)


def _faults_in(text: str) -> tuple[str, ...]:
    from raftplug.testing.simulation.faults.table import CLOCKS, FAULTS, LEASED

    chosen = tuple(text.replace(",", " ").split())
    unknown = sorted(set(chosen) - set(FAULTS))
    if unknown:
        raise click.UsageError(f"unknown fault {unknown[0]!r}: choose from {', '.join(FAULTS)}")
    leased, clocks = (sorted(set(chosen).intersection(each)) for each in (LEASED, CLOCKS))
    if leased and clocks:
        raise click.UsageError(f"{leased[0]} needs leases, and {clocks[0]} violates their bound on clock drift")
    return chosen


def _shrink(
    run: Any, report: Report, chosen: tuple[str, ...] | None, limit: int
) -> tuple[tuple[str, ...] | None, int, Report]:
    """Shrink a failing run: drop kinds of faults and cut the event count, as long as the same invariant fails."""
    kind = str(report.violation).partition(":")[0]
    names, best = chosen, report
    for name in sorted(report.faults):
        fewer = tuple(each for each in (names if names is not None else report.chosen) if each != name)
        shorter = run(report.seed, fewer, limit)
        if str(shorter.violation).partition(":")[0] == kind and shorter.events <= best.events:
            names, best = fewer, shorter
    return names, min(limit, best.events + 1) if kind != "liveness" else limit, best
