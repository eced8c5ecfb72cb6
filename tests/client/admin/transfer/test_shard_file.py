"""Reading and writing the CSV and JSON files of `shardctl shard import` and `export`.

The forms that people and spreadsheets write must all give the same records, or an error that names
the row.
"""

import csv
import gzip
import io

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shard_coordinator import BadFile, ShardRecord
from shard_coordinator.admin.transfer.shard_file import COLUMNS, parse_shards, to_csv, to_json_lines
from shard_coordinator.admin.transfer.sheet import read_text

PLAIN = "key,executor,load,pinned\nzoë,e1,1234.5,true\n007,,0.25,\n"


def parse_with_notes(data):
    """Return the shard records, and the notes that tell the user what was skipped."""
    file = io.BytesIO(data.encode() if isinstance(data, str) else data)
    name = "shards.csv"  # for error messages
    return parse_shards(read_text(file, name), name)


def parse(data):
    records, _notes = parse_with_notes(data)
    return records


@pytest.mark.parametrize(
    "data",
    [
        PLAIN,
        PLAIN.encode("utf-8-sig"),
        PLAIN.replace(",", "\t").encode("utf-16"),
        gzip.compress(PLAIN.encode(), mtime=0),
        PLAIN.replace("\n", "\r\n"),
        PLAIN.replace("\n", "\r"),
        PLAIN.replace(",", " , "),
        PLAIN.replace("\n", ",,\n,,,,,\n"),
        PLAIN.replace("1234.5", '"1,234.50"').replace("0.25", "25%"),
        PLAIN.replace("007,", '="007",NULL'),
        f"Tenants by key,,,\n\n{PLAIN}Total,,1234.75,\n",
        "sep=;\nShard Key;Owner;Load (cores);PINNED\nzoë;e1;1.234,5;Yes\n'007;;0,25\n",
        '{"key":"zoë","executor":"e1","load":1234.5,"pinned":true}\n\n{"Key":"007","load":"0.25"}',
        '[{"key":"zoë","executor":"e1","load":1234.5,"pinned":1},\n{"key":"007","load":0.25}]',
    ],
)
def test_every_form_of_the_same_list_gives_the_same_records(data):
    expected = [
        ShardRecord("zoë", executor="e1", load=1234.5, pin="e1"),
        ShardRecord("007", load=0.25),
    ]
    assert parse(data) == expected


@pytest.mark.parametrize(
    ("data", "message"),
    [
        ("a,e1\n", "row 1: no `key` column"),
        ("key,load,Load\n", "row 1: the column 'load' appears twice"),
        ("key;load\na;1.234\n", "row 2: .* could mean 1.234 or 1234"),
        ('key,load\na,"1,234"\n', "row 2: .* could mean 1.234 or 1234"),
        ("key;load\na;0.5\nb;0,5\n", "row 3: .* must be a number"),
        ("key,load\na,0,5\n", "row 2: more cells"),
        ("key,load\na,-1\n", "row 2: .* must be a number"),
        ("key,load\na,1e13\n", "row 2: the load must be"),
        ("key,load\na,1\n\na,2\n", "row 4: .* also in row 2"),
        ("key,load\n,1\n", "row 2: the key is empty"),
        ("key,load\na,1\nTotal,7\n", "row 3: Total looks like a total"),
        ("key,load\na,1\n,\nExported on Monday,\n", "row 4: .* looks like a note"),
        ("```\nkey\na\n```\n", "row 4: .* looks like a note"),
        ("  key  \n-------\n acme\n(1 row)\n\n", "row 2: '-------' is a table's border"),
        ("key\na\nb\nc\nd\n(4 rows)\n", "row 6: .* border or row count"),
        (" key | load\n-----+-----\n a   | 1\n", "row 2: .* border or row count"),
        ("| key |\n|-----|\n| a   |\n", "row 2: .* border or row count"),
        ('# shards\n{"key": "a"}', "line 1: .* one JSON object per line"),
        ("key\n1.23457E+11\n", "row 2: a spreadsheet rounded"),
        ('key\na\n"b\nc\n', "row 3: .* check the quotes"),
        ("key,pinned\na,yes\n", "row 2: .* needs an executor"),
        ("key,executor,pinned\na,e1,maybe\n", "row 2: pinned must be true or false"),
        ("key,park_reason\na,\nb,unpaid\n", "row 3: 'b' has a park_reason, but is not parked"),
        ("key,parked_until\na,2099-01-31T12:00Z\n", "row 2: .* set parked to true"),
        ("key,executor,pin_reason\na,e1,cache\n", "row 2: .* set pinned to true"),
        ('{"key": "a", "pinned_until": "2099-01-31T12:00Z"}', "line 1: .* is not pinned"),
        ("key,executor\na,my host\n", "row 2: .* not an executor name"),
        (PLAIN.encode("cp1252"), "row 2: not valid UTF-8"),
        ("key\na\n".encode("utf-8-sig") * 2, "row 3: .* byte order mark"),
        ("key\r\na\r\n".encode("utf-16") * 2, "row 3: .* byte order mark"),
        ('"load","key"\n1,a\n'.encode("utf-8-sig") * 2, "row 3: .* byte order mark"),
        ("load,key\n1,\ufeffa\n", "row 2: .* byte order mark"),
        ('{"key": "a"}\n'.encode("utf-8-sig") * 2, "line 2: .* byte order mark"),
        (b"PK\x03\x04", "workbook"),  # the start of an .xlsx file
        ('{"key": 1}\n{"key": "1"}', "line 2: .* appears twice"),
        ('{"key": "a"}\n{"key": ', "line 2: "),
        ('{"key": 1.5}', "line 1: the key must be text"),
    ],
)
def test_errors_name_the_row(data, message):
    with pytest.raises(BadFile, match=message):
        parse(data)


def test_skipped_rows_and_columns_are_reported():
    # "sum" and a name with a leading apostrophe are real keys. Only the last row is a total.
    records, notes = parse_with_notes("key,load,exector\nsum,1\n's-Gravenhage,2\nTotal,3\n")
    assert [record.key for record in records] == ["sum", "'s-Gravenhage"]
    assert notes == ["skipped the total in row 4", "ignored the unknown columns exector"]


@pytest.mark.parametrize("cell", ["false", ""])
def test_the_details_of_a_cleared_park_are_reported_once(cell):
    records, notes = parse_with_notes(f"key,parked,park_reason\na,true,x\nb,{cell},y\nc,{cell},z\n")
    assert [record.parked for record in records] == ["x", None, None]
    assert notes == ["ignored park_reason where parked is not true, first in row 3"]


@pytest.mark.parametrize(
    "text",
    [
        "key,executor,pinned,pin_reason,pinned_until\na,e1,,cache,2099-01-31T12:00Z\n",
        '{"key": "a", "pinned": null, "pin_reason": "cache", "pinned_until": "2099-01-31T12:00Z"}',
    ],
)
def test_an_export_whose_pin_was_cleared_is_read(text):
    [record], notes = parse_with_notes(text)
    assert (record.pin, len(notes)) == (None, 2)


@pytest.mark.parametrize("null", ["", " ", "NULL", "\\N", "-", "#N/A"])
def test_a_null_in_any_column_pins_and_parks_nothing(null):
    [record] = parse(",".join(COLUMNS) + "\na" + f",{null}" * (len(COLUMNS) - 1))
    assert (record.pin, record.pin_until_ms, record.parked) == (None, None, None)


CHANGED_BY_SPREADSHEETS = [
    "=1+1",
    "+49",
    "-x",
    "@a",
    "007",
    "1e5",
    "1-2",
    "MARCH1",
    "TRUE",
    " a",
    "1" * 16,
]


def test_text_that_a_spreadsheet_would_change_gets_an_apostrophe():
    plain = ["42", "tenant-1", "3f2a9c", "/orders"]
    data = to_csv([ShardRecord(key, parked=key) for key in CHANGED_BY_SPREADSHEETS + plain])
    rows = list(csv.DictReader(io.StringIO(data.decode())))
    expected = [f"'{key}" for key in CHANGED_BY_SPREADSHEETS] + plain
    assert [row["key"] for row in rows] == expected
    assert [row["park_reason"] for row in rows] == expected


NAMES = st.sampled_from(["e1", "1", "01", "NULL", "NA", "true", "10.0.0.1:80"])
KEYS = (
    st.sampled_from([*CHANGED_BY_SPREADSHEETS, "Total", "key", "'007", "1.2E+11", '="a"'])
    | st.text("'\"=,;# a1\xa0", min_size=1)
    | st.text(st.characters(exclude_categories=["Cc", "Cs"]), min_size=1, max_size=20)
)
RECORDS = st.builds(
    ShardRecord,
    key=KEYS,
    executor=st.none() | NAMES,
    load=st.none() | st.floats(0, 1e12),
    pin=st.just("") | NAMES,
    pin_reason=st.text("a\r\n\t '=\""),
    pin_until_ms=st.none() | st.integers(1, 2**42),
    parked=st.none() | st.text(),
    parked_until_ms=st.none() | st.integers(1, 2**42),
).filter(lambda record: record.parked is not None or record.parked_until_ms is None)


@pytest.mark.heavy
@given(st.lists(RECORDS, max_size=4, unique_by=lambda record: record.key))
def test_round_trip_is_exact(records):
    assert parse(to_csv(records)) == records
    assert parse(to_json_lines(records)) == records


@pytest.mark.parametrize("encode", [to_csv, to_json_lines])
def test_the_export_of_a_key_that_has_a_byte_order_mark_can_be_imported(encode):
    records = [ShardRecord("\ufeffa", pin=""), ShardRecord("b\ufeff", pin="")]
    assert parse(encode(records)) == records
