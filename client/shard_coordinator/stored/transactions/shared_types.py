"""The closed lists of types whose objects a copy shares with its original.

Each line has a module and some of its public names. No module is imported for them: if the program
has not imported one, the value has none of its objects.
"""

import sys
import threading
from collections.abc import Iterator
from typing import Any, Final

SCALARS: Final[frozenset[type]] = frozenset({str, int, float, bool, bytes, type(None)})

_CONSTANTS: Final = {
    "builtins": "str int float bool bytes complex range",
    "datetime": "datetime date time timedelta",
    "decimal": "Decimal",
    "fractions": "Fraction",
    "ipaddress": "IPv4Interface IPv6Interface IPv4Address IPv6Address IPv4Network IPv6Network",
    "pathlib": "PosixPath WindowsPath PurePosixPath PureWindowsPath Path PurePath",
    "uuid": "UUID",
}
"""They never change, and hold nothing that can. But a subclass can add attributes."""

_CONSTANT_FAMILIES: Final = {
    "builtins": "sentinel",
    "datetime": "tzinfo",
    "enum": "Enum",
    "msgspec": "UnsetType Raw",
    "numpy": "number bool_ character datetime64 dtype",
    "pandas": "Timestamp Timedelta Period Interval",
    "pandas.api.typing": "NAType",
    "pendulum": "Duration",
    "pydantic": "AnyUrl",
    "pydantic_core": "Url MultiHostUrl",
    "re": "Pattern Match",
    "sqlalchemy": "URL",
    "typing_extensions": "Sentinel",
    "yarl": "URL",
}
"""The same, with all their subclasses."""

_NO_DATA: Final = {
    # Code and types
    "builtins": "type",
    "operator": "attrgetter itemgetter methodcaller",
    "pydantic": "TypeAdapter",
    "types": "ModuleType CodeType GenericAlias MethodDescriptorType WrapperDescriptorType",
    # A copy of these would no longer reach those who wait for them.
    "anyio": "Lock Event Condition Semaphore CapacityLimiter",
    "asyncio": (
        "Lock Event Condition Semaphore Barrier Queue Future Handle TaskGroup Timeout Runner"
        " AbstractEventLoop AbstractServer BaseTransport StreamReader StreamWriter"
    ),
    "asyncio.subprocess": "Process",
    "concurrent.futures": "Future Executor",
    "contextvars": "ContextVar",
    "queue": "SimpleQueue",
    "threading": "Lock Event Condition Semaphore Barrier Thread local",
    # What these have sent cannot be taken back.
    "aiohttp": "ClientSession",
    "httpx": "Client AsyncClient",
    "logging": "Logger LoggerAdapter Handler Formatter Filter",
    "redis": "Redis",
    "redis.asyncio": "Redis",
    "requests": "Session",
    "sqlalchemy": "Engine",
    "sqlalchemy.ext.asyncio": "AsyncEngine",
    "starlette.websockets": "WebSocket",
}
"""They can change, but are no part of what is saved. That includes their subclasses."""

_RLOCK: Final = type(threading.RLock())  # its public name is a function


def _loaded(names_by_module: dict[str, str]) -> Iterator[type]:
    for module_name, names in names_by_module.items():
        if (module := sys.modules.get(module_name)) is None:
            continue
        for name in names.split():
            if isinstance(kind := getattr(module, name, None), type):
                yield kind


def constant_base(kind: type) -> Any:
    """Return the nearest type of constants that the type is or extends, or else None."""
    constants = set(_loaded(_CONSTANTS))
    return next((base for base in kind.__mro__ if base in constants), None)


def is_shared(kind: type) -> bool:
    """Whether all objects of the type are leaves."""
    if kind in SCALARS or kind.__module__ == "typing":  # such as the class of `Literal["a"]`
        return True
    families = {*_loaded(_CONSTANT_FAMILIES), *_loaded(_NO_DATA), _RLOCK}
    return constant_base(kind) is kind or not families.isdisjoint(kind.__mro__)
