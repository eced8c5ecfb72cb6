"""The values that a release saved with `type`, or with `encode` and `decode`.

`recorder/sql.py` imports this module under a release, and the tests under the current code.
"""

import dataclasses
import enum
import zlib
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from uuid import UUID

import msgspec
import pydantic


class Plan(enum.Enum):
    FREE = "free"
    PAID = "paid"


@dataclasses.dataclass
class Account:
    plan: Plan = Plan.FREE
    id: UUID | None = None
    balance: Decimal = Decimal(0)
    tags: frozenset[str] = frozenset()
    avatar: bytes = b""
    position: tuple[int, float] = (0, 0.0)


class Session(msgspec.Struct, rename="camel", tag=True):
    began_at: datetime | None = None
    lifetime: timedelta = timedelta(0)
    accounts: list[Account] = []


class Settings(pydantic.BaseModel):
    display_name: str = pydantic.Field("", alias="displayName")
    quota_by_year: dict[int, Decimal] = {}
    changed_at: datetime | None = None
    parent: Settings | None = None


_ACCOUNT = Account(Plan.PAID, UUID(int=7), Decimal("1.10"), frozenset("é"), b"\0\xff", (2**70, 0.5))
_TIME = datetime(2026, 1, 2, 3, 4, 5, 6, tzinfo=UTC)
_SETTINGS = Settings(
    displayName="zürich", quota_by_year={2026: Decimal("2.5")}, changed_at=_TIME, parent=Settings()
)

TYPED_VALUES = {
    "dataclass": ({"type": Account}, _ACCOUNT),
    "msgspec": ({"type": Session}, Session(_TIME, timedelta(days=1, seconds=1), [_ACCOUNT])),
    "pydantic": ({"type": Settings}, _SETTINGS),
    "annotation": ({"type": dict[int, date]}, {1: _TIME.date()}),
    "base64": ({"encode": zlib.compress, "decode": zlib.decompress, "default": b""}, b"\xff" * 99),
    "converted": ({"encode": sorted, "decode": set, "default": set}, {1, 2}),
}
"""By key: the options of the `SqlStore`, and the value."""
