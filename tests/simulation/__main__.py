"""The ``python -m tests.simulation`` command, which runs a range of seeds and prints the result of each."""

import multiprocessing
import sys
from collections import Counter, defaultdict
from concurrent.futures import ProcessPoolExecutor
from statistics import fmean
from typing import Any

import click

from tests.simulation.options import JOB_SECONDS, NODES_MAX, SECONDS, STORE_SECONDS, Options
from tests.simulation.run import run_seed


@click.command(epilog="Exit status: 0 if all invariants hold, 1 if a seed violates one, 2 on a usage error.")
@click.option("--seed", "first_seed", type=click.IntRange(0), default=0, show_default=True, help="First seed to run.")
@click.option("--count", type=click.IntRange(1), default=1, show_default=True, help="Number of consecutive seeds.")
@click.option("--store", is_flag=True, help="Check the requests to a sharded store whose nodes join, leave and fail.")
@click.option("--database", is_flag=True, help="With --store, keep the rows in a database whose functions fail.")
@click.option("--updates/--no-updates", default=None, help="With --store, update keys. By default, half the seeds do.")
@click.option("--leaders", is_flag=True, help="Check leadership against a store that keeps the highest token.")
@click.option("--schedules", is_flag=True, help="Count the starts and completions of a periodic job in each period.")
@click.option("--map", is_flag=True, help="Check the convergence, durability and deletions of a shared map.")
@click.option("--replicator", is_flag=True, help="Check that replicated stores keep their rows in rollouts and faults.")
@click.option("--ring", is_flag=True, help="Check that repairs move rows to their owners while the ring changes.")
@click.option("--overload", is_flag=True, help="Starve 15 to 40 members of CPU for 30 s, and inject no other fault.")
@click.option("--nodes", type=click.IntRange(2, NODES_MAX), help="Number of nodes. By default, the seed chooses it.")
@click.option(
    "--seconds",
    type=click.FloatRange(1),
    help=f"Virtual seconds of random faults. The default is {SECONDS:g}, or {STORE_SECONDS:g} with --store, "
    f"or {JOB_SECONDS:g} with --schedules.",
)
@click.option("--jobs", type=click.IntRange(1), default=1, show_default=True, help="Number of worker processes.")
def main(*, first_seed: int, count: int, jobs: int, **settings: Any) -> None:
    """Simulate clusters in virtual time, inject faults derived from a seed, and check invariants."""
    if sum(settings[mode] for mode in ("store", "leaders", "schedules", "map", "replicator", "ring", "overload")) > 1:
        raise click.UsageError(
            "choose at most one of --store, --leaders, --schedules, --map, --replicator, --ring and --overload"
        )
    if any(settings[mode] for mode in ("schedules", "map", "replicator", "ring")) and settings["nodes"]:
        raise click.UsageError("--schedules, --map, --replicator and --ring cannot be combined with --nodes")
    if settings["database"] and not settings["store"]:
        raise click.UsageError("--database requires --store")
    if settings["updates"] and not settings["store"]:
        raise click.UsageError("--updates requires --store")
    if settings["seconds"] is None:
        settings["seconds"] = JOB_SECONDS if settings["schedules"] else STORE_SECONDS if settings["store"] else SECONDS
    options = [Options(seed=seed, **settings) for seed in range(first_seed, first_seed + count)]
    totals: Counter[str] = Counter()
    measurements: defaultdict[str, list[float]] = defaultdict(list)
    failed_seeds: list[int] = []
    with ProcessPoolExecutor(jobs, multiprocessing.get_context("spawn")) as pool:
        results = map(run_seed, options) if jobs == 1 else pool.map(run_seed, options)
        for seed_options, result in zip(options, results, strict=True):
            totals.update(result.counts)
            for name, value in result.measurements.items():
                measurements[name].append(value)
            if result.violation is None:
                click.echo(
                    f"seed {seed_options.seed}: ok, {result.nodes} nodes, {result.messages} messages, "
                    f"trace {result.digest}"
                )
                continue
            failed_seeds.append(seed_options.seed)
            lines = (
                *result.trace,
                f"seed {seed_options.seed} violates {result.violation}",
                f"replay: {seed_options.command()}",
            )
            click.echo("\n".join(lines))
    for name, values in sorted(measurements.items()):
        click.echo(
            f"{name} in {len(values)} seeds: min {min(values):.3f}, mean {fmean(values):.3f}, max {max(values):.3f}"
        )
    counts = ", ".join(f"{number} {name}" for name, number in sorted(totals.items()))
    if failed_seeds:
        click.echo(f"failed seeds: {', '.join(map(str, failed_seeds))}")
    click.echo(f"{count} seeds, {len(failed_seeds)} failed: {counts}")
    sys.exit(1 if failed_seeds else 0)


if __name__ == "__main__":
    main()
