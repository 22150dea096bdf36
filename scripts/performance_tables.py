"""Prints the reports that scripts/measure saved in a directory as Markdown tables, and draws latency.svg there."""

import importlib
import json
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

Report = dict[str, Any]


def cell(value: object) -> str:
    if not isinstance(value, int | float):
        return "" if value is None else str(value)
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def table(title: str, columns: list[str], rows: Iterable[Iterable[object]]) -> None:
    if lines := [" | ".join(map(cell, row)) for row in rows]:
        print(f"\n## {title}\n\n| {' | '.join(columns)} |\n{'|---' * len(columns)}|")
        print("\n".join(f"| {line} |" for line in lines))


def series(directory: Path, name: str) -> list[Report]:
    """The reports of `bench load` whose names begin with this one, in numerical order."""
    files = sorted(directory.glob(f"{name}*.json"), key=lambda file: (len(file.name), file.name))
    return [json.loads(it.read_text()) | {"options": it.with_suffix(".options").read_text().strip()} for it in files]


def load_row(report: Report) -> list[object]:
    latency, dropped = report["settlement_latency_ms"], report.get("offered", {}).get("pushed_back")
    return [f"`{report['options']}`", report["settlements_per_second"], latency["p50"], latency["p99"], dropped]


def capacity_row(report: Report) -> list[object]:
    micros = report["cpu_micros_per_transaction"]
    roles = [micros["nodes"] / report["nodes"], micros["validators"], micros["provers"], micros["load generator"]]
    cores = [f"{role * report['transactions_per_second'] / 1e6:.2f}" for role in roles]
    return [f"`{report['options']}`", *cores, report["attestation_lag_ms"]["p50"]]


def stage_micros(minutes: list[Report], role: str, stage: str) -> float:
    """The CPU time of one stage per transaction, as the mean over the processes of a role."""
    processes = [(it, times) for it in minutes for name, times in it["processes"].items() if name.startswith(role)]
    seconds: float = sum(times[stage]["cpu_seconds"] for _, times in processes if stage in times)
    transactions: int = sum(minute["transactions"] for minute, _ in processes)
    return 1e6 * seconds / transactions


def stages(report: Report) -> None:
    minutes = report["stages"]
    names = {stage for minute in minutes for times in minute["processes"].values() for stage in times}
    rows = ([name, *(stage_micros(minutes, role, name) for role in ["node", "prover"])] for name in sorted(names))
    table("CPU time per transaction by stage", ["Stage", "Node, µs", "Prover, µs"], rows)


def endurance(report: Report) -> None:
    keys = ["filled_bytes", "filled_settlements", "peak", "rate", "settlements", "pushed_back", "longest_pause_seconds"]
    table("Soak run", ["Measure", "Result"], ((key, report[key]) for key in keys))
    rows = ([it["what"], it["at"], it["seconds"], it["bytes"] / 1e6] for it in report["operations"])
    table("Operations", ["Operation", "Start, s", "Duration, s", "MB"], rows)


def figures(report: Report) -> None:
    keys = ["strategy", "figure", "unit", "model", "measured"]
    table(report["workload"], [key.title() for key in keys], ([row[key] for key in keys] for row in report["rows"]))


def pattern_row(row: Report) -> list[object]:
    hits = row["pattern_hits"] / max(1, row["pattern_hits"] + row["pattern_misses"])
    traffic, micros = f"{row['workload']}, {row['contention_percent']} %", 1e6 / row["transactions_per_second"]
    return [traffic, row["proving_mode"], row["pattern_misses"], f"{hits:.2%}", row["times_faster_than_fresh"], micros]


def patterns(report: Report) -> None:
    columns = ["Traffic, contention", "Mode", "Misses", "Hit rate", "Speed-up", "µs per transaction"]
    table("Pattern cache", columns, map(pattern_row, report["rows"]))


def failover(report: Report) -> None:
    table("Failover", ["Median, s", "Worst, s"], [[report["recovery_median"], report["recovery_worst"]]])


def block(report: Report) -> None:
    rows = ([it["workload"], it["transactions_per_second"], it["seconds"]] for it in report["runs"])
    table("Bitcoin block", ["Order", "Transactions/s", "Duration, s"], rows)


def draw_latency(reports: list[Report], file: Path) -> None:
    importlib.import_module("matplotlib").rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "latency"})
    figure = importlib.import_module("matplotlib.figure").Figure(figsize=(7.5, 3.6), layout="tight")
    axes = figure.subplots()
    rates = [report["offered"]["settlements_per_second"] for report in reports]
    for percentile in ["p99", "p50"]:
        axes.plot(rates, [it["settlement_latency_ms"][percentile] for it in reports], marker="o", label=percentile)
    axes.set(xlabel="Offered load (settlements per second)", ylabel="Latency (ms)", yscale="log", xlim=0)
    for axis in [axes.xaxis, axes.yaxis]:
        axis.set_major_formatter("{x:,.0f}")
    axes.grid(alpha=0.3)
    axes.legend()
    figure.savefig(file, metadata={"Date": None, "Creator": None})


def main(directory: Path) -> None:
    print(f"# {(directory / 'build.txt').read_text().strip()}")
    for name in ["latency", "configuration", "batches", "sites"]:
        columns = ["Options", "Settlements/s", "p50, ms", "p99, ms", "Could not start"]
        table(name.title(), columns, map(load_row, series(directory, name)))
    columns = ["Options", "Each node", "Validators", "Provers", "Clients", "Median time to a proof, ms"]
    table("Busy cores", columns, map(capacity_row, series(directory, "capacity")))
    printers: dict[str, Callable[[Report], None]] = {"synchrony": figures, "model": figures, "strategies": figures}
    printers |= {it.__name__: it for it in [stages, endurance, patterns, failover, block]}
    for name, printer in printers.items():
        if (file := directory / f"{name}.json").exists():
            printer(json.loads(file.read_text()))
    for file in sorted(set(directory.glob("*.txt")) - {directory / "build.txt"}):
        print(f"\n## {file.stem}\n\n```text\n{file.read_text().strip()}\n```")
    if reports := series(directory, "latency"):
        draw_latency(reports, directory / "latency.svg")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
