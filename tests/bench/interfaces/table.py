"""Formats the results."""

from timing import Result


def cells(result: Result) -> list[str]:
    seconds = f"{result.seconds:.3f}" if result.seconds < 1 else f"{result.seconds:.2f}"
    ratio = f"{result.seconds / result.baseline_seconds:.1f}"
    return [seconds, ratio, f"{result.peak_mib:.0f}" if result.row.shows_memory else ""]


def markdown(results: dict[str, list[Result]]) -> str:
    """Takes the results of each size, which must have the same rows."""
    header = ["job", "baseline", *(title for size in results for title in (f"{size}: seconds", "ratio", "peak MiB"))]
    lines = ["| " + " | ".join(header) + " |", "|---|---|" + "---:|" * (len(header) - 2)]
    for sizes in zip(*results.values(), strict=True):
        row = sizes[0].row
        figures = (cell for result in sizes for cell in cells(result))
        lines.append("| " + " | ".join([row.title, row.baseline_name, *figures]) + " |")
    return "\n".join(lines)
