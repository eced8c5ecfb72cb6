"""Runs a command line: its global options, and the exit code of each error."""

from dataclasses import dataclass
from typing import Final

import click

from shard_coordinator.cli import errors as cli_errors
from shard_coordinator.cli.console import print_status
from shard_coordinator.cli.output import Format

DEFAULT_TIMEOUT_S: Final = 10.0  # request timeout, longer than an election


@dataclass(frozen=True, slots=True)
class Settings:
    """The resolved global options."""

    endpoints: tuple[str, ...]
    namespace: str | None = None
    output: Format = "table"
    has_header: bool = True
    token: str | None = None
    token_file: str | None = None
    may_send_exported_token: bool = True  # see `token_choice`
    ca_file: str | None = None
    certificate: str | None = None
    key: str | None = None
    timeout_s: float = DEFAULT_TIMEOUT_S


def global_options_first(root: click.Group, arguments: list[str]) -> list[str]:
    """Move global options before the command, which is where click expects them."""

    def options_of(command: click.Command) -> dict[str, click.Option]:
        options = (option for option in command.params if isinstance(option, click.Option))
        return {flag: option for option in options for flag in option.opts}

    first: list[str] = []
    rest: list[str] = []
    current: click.Command = root
    global_options, words = options_of(root), iter(arguments)
    del global_options["--version"]  # after a command, it would skip the command and exit with 0
    local_options: dict[str, click.Option] = {}
    for word in words:
        if word == "--":
            return [*first, *rest, word, *words]
        flag = word.partition("=")[0] if word.startswith("--") else word[:2]
        option = local_options.get(flag) or global_options.get(flag)
        target = rest if option is None or flag in local_options else first
        target.append(word)
        if option is not None and not option.is_flag and word == flag:
            if (value := next(words, None)) is None:
                raise click.UsageError(f"Option {flag!r} requires an argument")
            target.append(value)
        elif isinstance(current, click.Group) and word in current.commands:
            current = current.commands[word]
            local_options = options_of(current)
        elif option is None and not current.context_settings.get("allow_interspersed_args", True):
            return [*first, *rest, *words]  # the remaining words belong to another program
    return first + rest


def _may_be_argument(error: click.ClickException) -> bool:
    """Whether an unknown option may be meant as an argument, such as the key `-1001`."""
    return (
        isinstance(error, click.NoSuchOption)
        and not error.option_name.startswith("--")
        and error.ctx is not None
        and any(isinstance(one, click.Argument) for one in error.ctx.command.params)
    )


def _describe_usage_error(error: click.ClickException) -> str:
    context = getattr(error, "ctx", None)
    path = "shardctl" if context is None else context.command_path
    advice = f"see `{path} --help`"
    if _may_be_argument(error):
        advice = f"put a key or name that begins with `-` last, after `--`, or {advice}"
    return f"{error.format_message().removesuffix('.')} — {advice}"


def run_group(group: click.Group, arguments: list[str]) -> int:
    """Run a command line and return its exit code. Errors print one line, without a traceback."""
    try:
        arguments = global_options_first(group, arguments)
        status = group.main(arguments, prog_name="shardctl", standalone_mode=False)
    except click.exceptions.Exit as error:
        return error.exit_code
    except click.exceptions.NoArgsIsHelpError as error:
        error.show()
        return cli_errors.USAGE
    except click.ClickException as error:
        print_status(f"shardctl: {_describe_usage_error(error)}")
        return cli_errors.USAGE
    except click.Abort, KeyboardInterrupt:
        print_status("shardctl: interrupted")
        return cli_errors.INTERRUPTED
    except BrokenPipeError:
        return cli_errors.DONE  # the reader, such as `head`, closed the pipe
    except Exception as error:  # noqa: BLE001 - reported as one line
        print_status(
            f"shardctl: internal error — {type(error).__name__}: {error} — please report this bug"
        )
        return cli_errors.REFUSED
    return status if isinstance(status, int) else cli_errors.DONE
