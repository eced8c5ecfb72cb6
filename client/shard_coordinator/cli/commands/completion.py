"""`shardctl completion`: shell completion scripts."""

import click
from click.shell_completion import get_completion_class

from shard_coordinator.cli.console import print_data


@click.command("completion")
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"], case_sensitive=False))
@click.pass_context
def completion(context: click.Context, /, *, shell: str) -> None:
    """Print a shell completion script.

    For bash, add `eval "$(shardctl completion bash)"` to `~/.bashrc`; zsh works the same way. For
    fish, use `shardctl completion fish | source`.
    """
    completer = get_completion_class(shell)
    if completer is None:
        raise click.UsageError(f"unsupported shell: {shell}")
    root = context.find_root()
    print_data(completer(root.command, {}, "shardctl", "_SHARDCTL_COMPLETE").source())
