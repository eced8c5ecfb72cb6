"""Describes public interfaces as plain data: Python signatures, CLI options, settings and logs.

The recorder stores these descriptions for a release, and the tests compare them with those of the
current code. The module runs under both versions, so it imports nothing from the product.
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


def import_modules(*packages):
    """Import the packages and every module below them."""
    modules = [importlib.import_module(name) for name in packages]
    return modules + [
        importlib.import_module(module_info.name)
        for package in modules
        for module_info in pkgutil.walk_packages(package.__path__, f"{package.__name__}.")
    ]


def logger_names(modules):
    values = (value for module in modules for value in vars(module).values())
    return sorted({value.name for value in values if isinstance(value, logging.Logger)})


def syntax_nodes(modules):
    for module in modules:
        yield from ast.walk(ast.parse(inspect.getsource(module)))


def log_facts(node):
    """Return the event name and keys in a log message's format string, given as a syntax node.

    The literal "joined name=%s" gives {"joined", "joined name"}. Other nodes give an empty set.
    """
    if not (isinstance(node, ast.Constant) and isinstance(node.value, str)):
        return set()
    event = re.match(r"[a-z_]+(?=$|:| \w+=| %)", node.value)
    if event is None:
        return set()
    return {event[0], *(f"{event[0]} {key}" for key in re.findall(r" (\w+)=", node.value))}


def parameters(function):
    """Map each parameter to its position and whether it is required or accepted by keyword."""
    described = {}
    for position, parameter in enumerate(inspect.signature(function).parameters.values()):
        variadic_names = {parameter.VAR_POSITIONAL: "*", parameter.VAR_KEYWORD: "**"}
        facts = {}
        if parameter.kind in {parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD}:
            facts["position"] = position
        if parameter.kind != parameter.POSITIONAL_ONLY:
            facts["keyword"] = True
        facts["required"] = (
            parameter.default is parameter.empty and parameter.kind not in variadic_names
        )
        described[variadic_names.get(parameter.kind, parameter.name)] = facts
    return described


def python_interface(value):
    """Describe a function or class, regardless of its name and of where it is defined."""
    if inspect.isfunction(value) or inspect.ismethod(value):
        return {"async": inspect.iscoroutinefunction(value), "parameters": parameters(value)}
    if not inspect.isclass(value):
        return {}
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
    for name in set(dir(cls)) - set(dir(Exception)):
        member = getattr(cls, name, None)
        is_public = not name.startswith("_") and not inspect.isclass(member)
        members[name] = python_interface(member) if is_public else {}
    # Keep names without an underscore, and the special methods that callers rely on.
    public = re.compile(r"[^_].*|__(a?(enter|exit|iter|next)|len|call|contains|getitem)__")
    return {name: member for name, member in members.items() if public.fullmatch(name)}


def click_interface(command):
    """Describe a click command and its subcommands."""
    described = {}
    arguments = [
        parameter for parameter in command.params if parameter.param_type_name == "argument"
    ]
    for param in command.params:
        names = [f"argument {arguments.index(param)}"] if param in arguments else param.opts
        for name in (*names, *param.secondary_opts):
            described[name] = {
                "required": param.required,
                "is_flag": getattr(param, "is_flag", False),
                "choices": list(getattr(param.type, "choices", ())),
                **({"envvar": param.envvar} if param.envvar else {}),
                **({"repeatable": True} if param.multiple or param.nargs < 0 else {}),
            }
    children = getattr(command, "commands", {})
    return {
        "parameters": described,
        "commands": {name: click_interface(child) for name, child in children.items()},
    }


def server_options(commands):
    """List the options in the usage lines of `python -m coordinator`."""
    options = {}
    for arguments in commands:
        text = subprocess.check_output(
            [sys.executable, "-m", "coordinator", *arguments.split()], text=True, timeout=30
        )
        options[arguments] = sorted(re.findall(r"--[a-z-]+", text.partition("\n\n")[0]))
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
    """Map each metric type to its metrics' full names and their label names."""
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
