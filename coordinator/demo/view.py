"""Displays the demo: live in a terminal, otherwise as progress lines on stderr."""

import asyncio
from typing import Final

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.panel import Panel
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from coordinator.demo.display_state import DisplayState

FRAMES_PER_S: Final = 5
LINE_EVERY_S: Final = 2.0
BAR_CELLS: Final = 34
SPARKS: Final = "▁▂▃▄▅▆▇█"
COLOURS: Final = {"draining": "yellow", "drained": "grey50", "killed": "red"}


async def show(display: DisplayState) -> None:
    """Keep the display updated until cancelled."""
    console = Console(stderr=True)
    if console.is_terminal:
        await _draw(display, console)
    else:
        await _print_lines(display, console)


async def _draw(display: DisplayState, console: Console) -> None:
    with Live(
        frame(display), console=console, auto_refresh=False, transient=False, screen=False
    ) as live:
        while True:
            try:
                await asyncio.sleep(1.0 / FRAMES_PER_S)
            finally:
                live.update(frame(display), refresh=True)


async def _print_lines(display: DisplayState, console: Console) -> None:
    printed_at = 0.0
    shown: tuple[float, str] | None = None
    while True:
        fresh = list(display.events)
        if shown in fresh:
            fresh = fresh[fresh.index(shown) + 1 :]
        for at, text in fresh:
            console.print(f"{at:5.1f} s  {text}", highlight=False, markup=False, soft_wrap=True)
            shown = (at, text)
        if display.elapsed_s >= printed_at + LINE_EVERY_S:
            printed_at = display.elapsed_s
            console.print(_line(display), highlight=False, markup=False, soft_wrap=True)
        await asyncio.sleep(0.2)


def _line(display: DisplayState) -> str:
    figures = "no data yet"
    if (balance := display.balance) is not None:
        figures = (
            f"spread {balance.spread:.3f} (best {balance.best_possible:.3f})  load"
            f" {balance.hottest:.2f}/{balance.mean:.2f}/{balance.coldest:.2f}"
        )
    if display.unmeasured:
        figures += f" ({display.unmeasured} shards not measured yet)"
    drain = f"  {display.drain}" if display.drain else ""
    return (
        f"{display.elapsed_s:5.1f} s  [{display.phase}] {figures}  moves {display.moves}"
        f"  leader {display.leader or '-'}  lookups {display.lookups:,}"
        f" (without owner: {display.ownerless}){drain}"
    )


def frame(display: DisplayState) -> RenderableType:
    """Render one frame."""
    head = Table.grid(expand=True, padding=(0, 1))
    head.add_column(ratio=1)
    head.add_column(width=26)
    head.add_column(justify="right", width=12)
    head.add_row(
        Text(display.phase, style="bold"),
        ProgressBar(
            total=display.seconds, completed=min(display.elapsed_s, display.seconds), width=26
        ),
        f"{display.elapsed_s:.0f}/{display.seconds:.0f} s",
    )
    return Panel(
        Group(
            head, Text(), _executors(display), Text(), _figures(display), Text(), _events(display)
        ),
        title="Shard Coordinator",
        border_style="blue",
    )


def _executors(display: DisplayState) -> RenderableType:
    table = Table.grid(padding=(0, 2))
    table.add_column(style="bold")
    table.add_column(width=BAR_CELLS)
    table.add_column(justify="right")
    table.add_column(justify="right")
    table.add_column()
    shares = (
        {} if display.balance is None else {one.executor: one for one in display.balance.executors}
    )
    top = max((share.utilisation for share in shares.values()), default=0.0) or 1.0
    for name, status in display.executors.items():
        colour = COLOURS.get(status, "green")
        share = shares.get(name)
        label = "" if status == "active" else status
        if share is None:
            table.add_row(name, "", "", "", Text(label, style=colour))
            continue
        cells = round(share.utilisation / top * BAR_CELLS)
        table.add_row(
            name,
            Text("█" * cells, style=colour),
            f"{share.utilisation:.0%}",
            f"{share.shards} shards",
            Text(label, style=colour),
        )
    return table


def _figures(display: DisplayState) -> RenderableType:
    table = Table.grid(padding=(0, 2))
    table.add_column(style="dim")
    table.add_column()
    balance = display.balance
    if balance is not None:
        table.add_row(
            "load",
            f"hottest {balance.hottest:.0%}   mean {balance.mean:.0%}"
            f"   coldest {balance.coldest:.0%}   balancer {balance.mode}"
            + (f"   ({display.unmeasured} shards not measured yet)" if display.unmeasured else ""),
        )
        table.add_row(
            "spread",
            f"{balance.spread:.3f}   best possible {balance.best_possible:.3f}"
            f"   {_sparks(display)}",
        )
    nodes = "   ".join(f"{name} {role}" for name, role in sorted(display.nodes.items()))
    table.add_row("moves", str(display.moves))
    table.add_row("nodes", nodes)
    table.add_row("drain", display.drain or "none")
    table.add_row("lookups", f"{display.lookups:,}, without an owner {display.ownerless}")
    return table


def _sparks(display: DisplayState) -> str:
    top = max(display.spreads, default=0.0) or 1.0
    return "".join(SPARKS[round(value / top * (len(SPARKS) - 1))] for value in display.spreads)


def _events(display: DisplayState) -> RenderableType:
    return Text("\n".join(f"{at:5.1f} s  {text}" for at, text in display.events), style="dim")
