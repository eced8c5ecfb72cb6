"""Describes public interfaces as plain data: Python signatures, CLI options, settings and logs.

They serve to detect changes that would break users of an earlier release. The package `recorder`
runs under that release and stores its descriptions, and the tests compare them with those of the
current code. This module runs under both versions, so it imports nothing from the product.
"""

import ast
import dis
import enum
import importlib
import inspect
import logging
import pkgutil
import re
import subprocess
import sys
import typing

import msgspec

PUBLIC_SPECIAL_METHODS = {
    "__enter__", "__exit__", "__iter__", "__next__", "__aenter__", "__aexit__", "__aiter__",
    "__anext__", "__len__", "__call__", "__contains__", "__getitem__",
}  # fmt: skip


def import_modules(*package_names):
    """Import the packages and every module below them."""
    packages = [importlib.import_module(name) for name in package_names]
    modules = list(packages)
    for package in packages:
        below = pkgutil.walk_packages(package.__path__, f"{package.__name__}.")
        modules += [importlib.import_module(module_info.name) for module_info in below]
    return modules


def logger_names(modules):
    values = (value for module in modules for value in vars(module).values())
    return sorted({value.name for value in values if isinstance(value, logging.Logger)})


def syntax_nodes(modules):
    """Yield every node of the modules' syntax trees, in which callers look for log messages."""
    for module in modules:
        yield from ast.walk(ast.parse(inspect.getsource(module)))


def log_event_and_keys(node):
    """Return the event name and keys in a log message's format string, given as a syntax node.

    The literal "joined name=%s" gives {"joined", "joined name"}. Other nodes give an empty set.
    """
    if not (isinstance(node, ast.Constant) and isinstance(node.value, str)):
        return set()
    # The event name is followed by the end, a colon, a " key=" or a " %" placeholder.
    event = re.match(r"[a-z_]+(?=$|:| \w+=| %)", node.value)
    if event is None:
        return set()
    return {event[0], *(f"{event[0]} {key}" for key in re.findall(r" (\w+)=", node.value))}


def parameters(function):
    """Map each parameter to its position and whether it is required or accepted by keyword."""
    described = {}
    for position, parameter in enumerate(inspect.signature(function).parameters.values()):
        variadic_names = {parameter.VAR_POSITIONAL: "*", parameter.VAR_KEYWORD: "**"}
        traits = {}
        if parameter.kind in {parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD}:
            traits["position"] = position
        if parameter.kind != parameter.POSITIONAL_ONLY:
            traits["keyword"] = True
        traits["required"] = (
            parameter.default is parameter.empty and parameter.kind not in variadic_names
        )
        described[variadic_names.get(parameter.kind, parameter.name)] = traits
    return described


def python_interface(value):
    """Describe a function or class, regardless of its name and of where it is defined."""
    if inspect.isfunction(value) or inspect.ismethod(value):
        return {"async": inspect.iscoroutinefunction(value), "parameters": parameters(value)}
    if not inspect.isclass(value):
        return {}  # of any other value, only its existence is recorded
    if issubclass(value, enum.Enum):
        return {"values": {member.name: member.value for member in value}}
    if typing.is_typeddict(value):
        return {
            "parameters": {
                key: {"required": key in value.__required_keys__} for key in value.__annotations__
            }
        }
    described = {"members": _members(value)}
    if issubclass(value, msgspec.Struct) or inspect.isfunction(value.__init__):
        described["parameters"] = parameters(value)
    if issubclass(value, Exception):
        # Its base classes, without the class itself and `object`.
        described["caught_as"] = [base.__name__ for base in value.__mro__[1:-1]]
    return described


def _members(cls):
    """Describe the public attributes and methods, including those that `__init__` assigns."""
    members = {}
    for base in cls.__mro__:
        if inspect.isfunction(base.__init__):
            # Instance attributes exist only as assignments in the bytecode of `__init__`.
            code = dis.get_instructions(base.__init__)
            members |= {step.argval: {} for step in code if step.opname == "STORE_ATTR"}
    # Leave out what every object or exception inherits.
    for name in set(dir(cls)) - set(dir(Exception)):
        member = getattr(cls, name, None)
        is_public = not name.startswith("_") and not inspect.isclass(member)
        members[name] = python_interface(member) if is_public else {}
    return {
        name: member
        for name, member in members.items()
        if not name.startswith("_") or name in PUBLIC_SPECIAL_METHODS
    }


def click_interface(command):
    """Describe a click command and its subcommands."""
    described = {}
    arguments = [
        parameter for parameter in command.params if parameter.param_type_name == "argument"
    ]
    for param in command.params:
        names = [f"argument {arguments.index(param)}"] if param in arguments else param.opts
        for name in (*names, *param.secondary_opts):
            described[name] = _click_parameter(param)
    children = getattr(command, "commands", {})
    return {
        "parameters": described,
        "commands": {name: click_interface(child) for name, child in children.items()},
    }


def _click_parameter(param):
    described = {
        "required": param.required,
        "is_flag": getattr(param, "is_flag", False),
        "choices": list(getattr(param.type, "choices", ())),
    }
    if param.envvar:
        described["envvar"] = param.envvar
    if param.multiple or param.nargs < 0:  # a negative `nargs` means any number of values
        described["repeatable"] = True
    return described


def help_from_subprocess(arguments):
    """Return what the server's command prints for these arguments, which include `--help`."""
    command = [sys.executable, "-m", "coordinator", *arguments]
    return subprocess.check_output(command, text=True, timeout=30)


def server_options(help_commands, get_help=help_from_subprocess):
    """Map each command, such as "dev --help", to the options in the usage lines that it prints."""
    options = {}
    for command in help_commands:
        usage, _, _ = get_help(command.split()).partition("\n\n")
        options[command] = sorted(re.findall(r"--[a-z-]+", usage))
    return options


def settings_keys(cls):
    """Describe the keys, types and choices of a settings class, without class names."""
    schema = msgspec.json.schema(cls)

    def describe(node):
        if "$ref" in node:
            return describe(schema["$defs"][node["$ref"].rpartition("/")[2]])
        if "properties" in node:
            return {
                "parameters": {
                    key: describe(value) | {"required": key in node.get("required", ())}
                    for key, value in node["properties"].items()
                }
            }
        if "additionalProperties" in node:
            return {"*": describe(node["additionalProperties"])}
        if "anyOf" in node:
            return {"anyOf": [describe(option) for option in node["anyOf"]]}
        return {key: node[key] for key in ("type", "enum") if key in node}

    return describe(schema)


def metric_labels(prefix, **tables):
    """Map each metric type to its metrics' full names and their label names.

    Each keyword is a type, such as `counter`. Its table maps a name to (help text, label names).
    """
    return {
        kind: {prefix + name: list(labels) for name, (_, labels) in table.items()}
        for kind, table in tables.items()
    }


def without_prose(value):
    """Remove descriptions and summaries from an OpenAPI document; keep fields of those names."""
    if isinstance(value, list):
        return [without_prose(item) for item in value]
    if not isinstance(value, dict):
        return value
    return {
        key: without_prose(item)
        for key, item in value.items()
        if not (key in {"description", "summary"} and isinstance(item, str))
    }
