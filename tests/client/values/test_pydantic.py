"""Pydantic's models and dataclasses in calls."""

import enum
import traceback
from collections import Counter
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Annotated, Any, Literal
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pydantic
import pytest
from pydantic import BaseModel, Field, SecretStr

from shard_coordinator.values.codec import ValueCodec
from tests.client.values.rig import carry, exactly

REPEATED = datetime(2026, 11, 1, 1, 30, fold=1, tzinfo=ZoneInfo("America/New_York"))
SECRET = "hunter" + "2"  # a traceback shows its source lines


class Card(BaseModel):
    kind: Literal["card"] = "card"
    note: str | None = None


class Cash(BaseModel):
    kind: Literal["cash"] = "cash"


class GiftCard(Card):
    code: str = "hidden"


class PrintableCard(Card):
    def label(self):
        return self.kind


class Order(BaseModel):
    id: UUID = Field(default_factory=uuid4)
    price: Decimal = Field(Decimal(1), gt=0, alias="unitPrice")
    times: tuple[datetime, ...] = ()
    by_time: dict[datetime, Card | Cash] = {}
    card: Card | None = None
    extra: Any = None
    token: SecretStr | None = None
    internal: str = Field("", exclude=True)
    hidden: Any = Field("", exclude=True)


class Login(BaseModel):
    password: SecretStr = Field(min_length=7)
    attempts: int = 0

    @pydantic.field_serializer("password")
    def reveal(self, password):
        return password.get_secret_value()


class StricterLogin(BaseModel):
    password: SecretStr = Field(min_length=20)
    user: str


@dataclass
class PlainCard:
    kind: str
    note: str | None = None


@pydantic.dataclasses.dataclass
class Deposit:
    cents: int = Field(gt=0)
    tags: list[str] = Field(default_factory=list)
    fee: Annotated[int, Field(le=5), pydantic.AfterValidator(lambda euros: euros * 100)] = 0


@pydantic.dataclasses.dataclass
class Hook:
    url: pydantic.HttpUrl
    at: datetime


class Speed(enum.Enum):
    SLOW = "slow"


class Shipment(BaseModel, use_enum_values=True):
    speed: Speed = Speed.SLOW
    days: frozenset[datetime] = frozenset()


@dataclass
class Retry:
    order: Order

    def __post_init__(self):
        self.order.extra = 2**70 + (self.order.extra or 0)


Payment = pydantic.RootModel[Card | Cash]


def changed(record, **fields):
    vars(record).update(fields)
    return record


@pydantic.dataclasses.dataclass
class Country:
    code: Annotated[str, pydantic.StringConstraints(pattern="^[a-z]+$", to_upper=True)]


EXACT = {
    "zones and unset fields": (
        Order,
        Order(unitPrice="9.90", times=(REPEATED, datetime.now(UTC)), by_time={REPEATED: Cash()}),
    ),
    "within other types": (dict[str, list[Card | None]], {"a": [Card(note="a"), None]}),
    "untyped parts": (Order, Order(extra={"a": [(1, {2}), Counter("a"), b"x"]})),
    "enum and set": (Shipment, Shipment(days={REPEATED, datetime.now(UTC)})),
    "hook that changes a model": (Retry, Retry(Order())),
    "root model": (Payment, Payment(Cash())),
    "subclass": (Card, PrintableCard()),
    "pattern before a change of case": (Country, Country("de")),
    "validator of a dataclass": (Deposit, Deposit(1, fee=2)),
    "dataclass with Pydantic's type": (list[Hook], [Hook("https://shop.test", REPEATED)]),
}
REFUSED = {
    "constraint": (Order, changed(Order(), price=Decimal(-1)), "Order.price: .*greater than 0"),
    "untyped": (Order, Order(extra={"a": Decimal(1)}), r"request\.extra\['a'\] \(Decimal\)"),
    "excluded": (Order, Order(internal="a"), r"request\.internal"),
    "excluded and untyped": (Order, Order(hidden=(1,)), r"request\.hidden"),
    "no JSON": (Order, Order(extra=object()), r"request\.extra"),
    "subclass": (Card, GiftCard(), "'code'"),
    "nested subclass": (Order, Order(card=GiftCard()), r"request\.card .*'code'"),
    "misspelt key": (Order, {"card": {"notes": "a"}}, "'card.notes'"),
    "other model": (Card, Cash(), "lacks the field 'note'"),
}


@pytest.mark.parametrize(("kind", "value"), EXACT.values(), ids=EXACT)
def test_a_request_arrives_exactly(kind, value):
    assert exactly(carry(kind, value)) == exactly(value)


@pytest.mark.parametrize(("kind", "value", "text"), REFUSED.values(), ids=REFUSED)
def test_the_sender_names_a_part_that_would_change(kind, value, text):
    with pytest.raises(TypeError, match=text):
        ValueCodec(kind, "m", is_request=True).encode(value)


@pytest.mark.parametrize(
    ("kind", "value", "reader", "expected"),
    [
        (Card, {"note": "a"}, Card, Card(note="a")),
        (Card, Card(note="a"), PlainCard, PlainCard("card", "a")),
        (PlainCard, PlainCard("card", "a"), Card, Card(note="a")),
        (Deposit, {"cents": 1, "fee": 2}, Deposit, Deposit(1, fee=2)),
        (dict[str, int], {"cents": 1}, Deposit, Deposit(1)),
    ],
)
def test_the_two_sides_may_have_different_classes(kind, value, reader, expected):
    assert carry(kind, value, reader=reader) == expected


@pytest.mark.parametrize(
    ("kind", "value", "expected"),
    [
        (Card, GiftCard(note="a"), Card(note="a")),
        (Order, Order(id=UUID(int=1), card=GiftCard()), Order(id=UUID(int=1), card=Card())),
    ],
)
def test_a_response_of_a_subclass_sends_only_the_declared_fields(kind, value, expected):
    codec = ValueCodec(kind, "m", is_request=False)
    assert b"hidden" not in codec.encode(value)
    assert codec.decode(codec.encode(value)) == expected


@pytest.mark.parametrize(
    ("kind", "value", "text"),
    [
        (Deposit, changed(Deposit(1), cents=-5), "Deposit.cents: .*greater than 0"),
        (Deposit, {"cents": 1, "fee": 6}, "Deposit.fee: .*less than or equal to 5"),
        (dict[str, int], {"cents": -5}, "Deposit.cents: .*greater than 0"),
        (dict[str, int], {}, "lacks its field 'cents'"),
    ],
)
def test_the_reader_checks_the_constraints_of_a_dataclass(kind, value, text):
    with pytest.raises(ValueError, match=text):
        carry(list[kind], [value], reader=list[Deposit])


def test_a_response_keeps_its_untyped_values():
    order = Order(extra={"price": Decimal(1), "at": REPEATED})
    assert exactly(carry(Order, order, is_request=False)) == exactly(order)


def test_a_union_of_models_is_refused_with_a_remedy():
    with pytest.raises(TypeError, match="`RootModel` of a union"):
        ValueCodec(Card | Cash, "m", is_request=True)


def test_a_secret_arrives_if_a_serializer_reveals_it():
    assert carry(Login, Login(password=SECRET)).password.get_secret_value() == SECRET


@pytest.mark.parametrize(
    ("kind", "value", "reader"),
    [
        (Order, Order(token=SECRET), None),
        (Order, changed(Order(), token=SECRET, card=SECRET), None),
        (Login, changed(Login(password=SECRET), attempts=SECRET), None),
        (Login, {"password": SECRET, "attempts": SECRET}, None),
        (Login, Login(password=SECRET), StricterLogin),
        (dict[str, str], {"password": SECRET}, StricterLogin),
        (str, SECRET + "\ud800", None),
    ],
    ids=range(7),
)
def test_no_error_or_warning_shows_a_secret(kind, value, reader, recwarn):
    with pytest.raises((TypeError, ValueError)) as raised:
        carry(kind, value, reader=reader)
    assert SECRET not in "".join(traceback.format_exception(raised.value))
    assert not recwarn.list
