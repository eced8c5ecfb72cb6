"""Finds the `Plan` of a type that msgspec loads. Pydantic's models in it have their own rules."""

import dataclasses
import enum
import inspect
import typing
from typing import Any, Final

from msgspec import inspect as infos

from shard_coordinator.codec.annotations import types_in
from shard_coordinator.codec.parts import Plan
from shard_coordinator.codec.pydantic_schemas import is_declarative_model, model_plan

_RECORDS: Final = (infos.DataclassType, infos.StructType)
# A `Struct` or a number is loaded as fast as it could be compared with an earlier one.
_SLOW_TO_LOAD: Final = (infos.DataclassType, infos.CustomType)


def plan_for(kind: Any) -> Plan:
    """Return the plan of a store's `type`."""
    return _plan(infos.type_info(kind), {})


def _plan(info: Any, records: dict[int, Plan]) -> Plan:
    if isinstance(info, infos.Metadata):
        return _plan(info.type, records)
    if isinstance(info, infos.UnionType):
        first, *others = (one for one in info.types if not isinstance(one, infos.NoneType))
        return None if others else _plan(first, records)
    if isinstance(info, infos.CustomType):
        return model_plan(info.cls)
    if isinstance(info, _RECORDS) and not _runs_user_code(info):
        if id(info) not in records:
            records[id(info)] = None  # ends a cycle
            fields = [field for field in info.fields if field.encode_name == field.name]
            plans = {field.name: _plan(field.type, records) for field in fields}
            records[id(info)] = {name: plan for name, plan in plans.items() if plan} or None
        return records[id(info)]
    if isinstance(info, infos.ListType | infos.DictType) and _has_independent_items(info):
        return list if isinstance(info, infos.ListType) else dict
    return None


def _has_independent_items(info: infos.ListType | infos.DictType) -> bool:
    if info.min_length is not None or info.max_length is not None:
        return False
    nested = list(types_in(info))
    is_slow = any(isinstance(one, _SLOW_TO_LOAD) for one in nested)
    return is_slow and not any(map(_runs_user_code, nested))


def _runs_user_code(info: Any) -> bool:
    if isinstance(info, infos.CustomType):
        return not is_declarative_model(info.cls)
    if isinstance(info, infos.EnumType):
        missing = inspect.getattr_static(info.cls, "_missing_")
        return missing is not inspect.getattr_static(enum.Enum, "_missing_")
    if not isinstance(info, _RECORDS):
        return False
    kind = typing.get_origin(info.cls) or info.cls
    if isinstance(info, infos.DataclassType) and not _is_plain_dataclass(kind):
        return True
    return hasattr(kind, "__post_init__")


def _is_plain_dataclass(kind: Any) -> bool:
    """Whether a load only sets its fields. attrs and Pydantic validate, and a property may."""
    if not dataclasses.is_dataclass(kind) or hasattr(kind, "__pydantic_validator__"):
        return False
    members = (inspect.getattr_static(kind, one.name, None) for one in dataclasses.fields(kind))
    return not any(
        inspect.isdatadescriptor(member) and not inspect.ismemberdescriptor(member)
        for member in members
    )
