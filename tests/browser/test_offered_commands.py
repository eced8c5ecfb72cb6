"""`shardctl` accepts every command that the dashboard can produce."""

import re
import shlex

import click
import pytest_asyncio

from coordinator.core.queries.conditions.table import CONDITIONS
from coordinator.core.queries.holds import remedy
from shard_coordinator.cli.commands.root import shardctl
from tests.api.nodes import cluster_settings, running_nodes
from tests.browser.page import BROWSER_MARKS, read_text

pytestmark = BROWSER_MARKS

ALL_OFFERS = """async () => {
  const { endCommands, executorCommands, jobCommands, shardCommands } =
    await import("./assets/commands.js");
  const context = {
    endpoint: location.origin, namespace: "flights", reason: "it's", target: "e2",
    mayMove: true, seesAll: true,
  };
  return ["acme", "-a b"].flatMap((name) => {
    const targets = ["executor", "host", "zone"].map((kind) => `${kind}/${name}`);
    const shard = { key: name, executor: "e1", parked: null, jobs: [{ name, state: "waiting" }] };
    const executor = { executor: name, host: name, zone: name };
    return [
      ...[{}, { parked: "why" }, { pinned: "e1" }]
        .flatMap((state) => shardCommands({ ...shard, ...state }, context)),
      ...executorCommands(executor, [], context),
      ...targets.flatMap((target) => [
        ...executorCommands({ ...executor, cordon: { target } }, [{ target }], context),
        ...endCommands("drain", target, context),
      ]),
      ...jobCommands(name, context),
    ];
  }).map(({ line }) => line);
}"""


def parse_error(line):
    """Parse a command and its subcommands as `shardctl` does, without running them."""
    command, context, (name, *arguments) = shardctl, None, shlex.split(line)
    try:
        while isinstance(command, click.Group):
            _, rest, _ = command.make_parser(click.Context(command)).parse_args([*arguments])
            context = command.make_context(name, arguments, parent=context)
            name, command, arguments = command.resolve_command(context, rest)
        command.make_context(name, arguments, parent=context)
    except click.UsageError as error:
        return error.format_message()
    return None


def parse_errors(lines):
    return {line: error for line in lines if (error := parse_error(line))}


@pytest_asyncio.fixture(loop_scope="session")
async def url():
    extra = "\n[namespaces.flights]\nkind = 'open'\n"
    async with running_nodes(*cluster_settings(extra_toml=extra)) as (node,):
        yield node.settings.api_url


async def test_the_commands_of_dialogs_and_drains(open_tab, url):
    tab = await open_tab(url)
    lines = await tab.page.evaluate(ALL_OFFERS)
    assert any("uncordon --host" in line for line in lines)
    assert parse_errors(lines) == {}


async def test_the_commands_of_all_holds(open_tab, url, tmp_path):
    holds = [
        {"kind": row.kind, "reason": reason, "message": "", "remedy": remedy("flights", reason)}
        for row in CONDITIONS
        for reason in row.remedies
    ]

    async def add_holds(route):
        await route.fulfill(json=await (await route.fetch()).json() | {"holds": holds})

    tab = await open_tab(url)
    await tab.page.wait_for_selector("#executors-none:not([hidden])")
    await tab.page.route("**/balance/placement", add_holds)
    await tab.page.wait_for_selector(f"#holds li:nth-child({len(holds)})")
    quoted = await tab.page.locator("#holds code").all_text_contents()
    await tab.page.unroute_all(behavior="ignoreErrors")

    # A part of a command, such as `executor list`, could not be pasted.
    assert [text for text in quoted if text.split()[0] in shardctl.commands] == []
    (tmp_path / "backup").touch()
    values = {"<why>": "why", "<epoch>": "7", "<file>": str(tmp_path / "backup")}
    lines = [
        re.sub("|".join(values), lambda match: values[match[0]], text)
        for text in quoted
        if text.startswith("shardctl")
    ]
    assert len(lines) > len(CONDITIONS)
    assert parse_errors(lines) == {}


async def test_the_command_for_a_first_namespace(open_tab):
    async with running_nodes(*cluster_settings()) as (node,):
        tab = await open_tab(node.settings.api_url)
        await tab.page.wait_for_selector("#empty:not([hidden])")
        assert parse_error(await read_text(tab, "#empty-command")) is None
