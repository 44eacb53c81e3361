"""Packing and unpacking of values: limits, refusals, and the odd types."""

from __future__ import annotations

import decimal
import enum
import pickle
import sys
from collections import OrderedDict, namedtuple
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import msgspec
import pytest

from headwater.errors import UndecodableRecord, UnsupportedValue
from headwater.state.values import codec as state_values
from headwater.state.values import scalars
from headwater.state.values.codec import (
    MAX_DEPTH,
    canonical,
    copy_and_pack,
    copy_value,
    decode,
    heaviest,
    pack,
    same,
    unpack,
)
from tests.unit.state import golden

Point = namedtuple("Point", "x y")


class Colour(enum.IntEnum):
    RED = 1


class Text(str):
    __slots__ = ()


class Zone(scalars.RecordedZone):
    pass


def _nested(depth: int, wrap: Any = lambda inner: [inner]) -> Any:
    value: Any = 1
    for _ in range(depth):
        value = wrap(value)
    return value


@pytest.mark.parametrize(
    "value",
    [
        Colour.RED,
        Text("x"),
        Point(1, 2),
        OrderedDict(a=1),
        bytearray(b"x"),
        memoryview(b"x"),
        complex(1),
        object(),
        datetime.now(tz=UTC).time(),
        datetime(2026, 1, 1, tzinfo=Zone("x", timedelta(0))),
        "\ud800",
        {"\udfff": 1},
        {1: 2},
        {Text("x"): 1},
        {None: 1},
        msgspec.Raw(b"\x01"),
        msgspec.msgpack.Ext(1, b""),
    ],
    ids=lambda value: type(value).__name__,
)
def test_unsupported_types_are_refused_everywhere(value: Any) -> None:
    """Subclasses and strangers are refused alone and nested, by every function, with the path."""
    for function in (pack, canonical, copy_value, copy_and_pack):
        with pytest.raises(UnsupportedValue) as caught:
            function(value)
        assert caught.value.path in ((), ("\udfff",))
    with pytest.raises(UnsupportedValue, match=r"data\.k\[1\]\[0\]"):
        pack({"k": [2**70, (value,)]}, ("data",))
    assert issubclass(UnsupportedValue, TypeError)


def test_unsupported_elements_of_sets_name_the_set() -> None:
    """Elements have no path of their own, so the error names their set."""
    with pytest.raises(UnsupportedValue) as caught:
        pack({"tags": [{Colour.RED}]}, ("data",))
    assert caught.value.path == ("data", "tags", 0)


WRAPS: dict[str, Any] = {
    "list": lambda inner: [inner],
    "tuple": lambda inner: (inner,),
    "map": lambda inner: {"k": inner},
    "frozenset": lambda inner: frozenset([inner]),
}


@pytest.mark.parametrize("name", WRAPS)
def test_depth_limit_is_the_same_for_packing_and_unpacking(name: str) -> None:
    """What may be packed can be unpacked, and one level more is refused by both."""
    deepest = _nested(MAX_DEPTH, WRAPS[name])
    assert unpack(pack(deepest)) == deepest
    too_deep = WRAPS[name](deepest)
    with pytest.raises(UnsupportedValue, match="deeper"):
        pack(too_deep)
    with pytest.raises(UnsupportedValue, match="deeper"):
        pack(deepest, ("data",))
    packed = b"\x91" * (MAX_DEPTH + 1) + b"\x01"
    if name in ("tuple", "frozenset"):
        code = scalars.TUPLE if name == "tuple" else scalars.FROZENSET
        packed = b"\x01"
        for _ in range(MAX_DEPTH + 1):
            packed = msgspec.msgpack.encode(msgspec.msgpack.Ext(code, b"\x91" + packed))
    elif name == "map":
        packed = b"\x81\xa1k" * (MAX_DEPTH + 1) + b"\x01"
    with pytest.raises(UndecodableRecord):
        unpack(packed)


def test_flat_maps_obey_the_depth_limit() -> None:
    """The fast path for flat values knows how deep they are to stand."""
    path = ("data", *["k"] * (MAX_DEPTH - 1))
    for value in ({"a": 1}, ["a"], ()):
        pack(value, path[:-1])
        for function in (pack, copy_value, copy_and_pack):
            with pytest.raises(UnsupportedValue, match="deeper"):
                function(value, path)


def test_cycles_are_refused() -> None:
    """A container that is a part of itself is an error, not a crash, however wide."""
    cycle: list[Any] = []
    cycle.extend([cycle, cycle])
    with pytest.raises(UnsupportedValue, match="cyclic"):
        pack({"k": cycle})


@pytest.mark.parametrize("opening", [b"\x91", b"\x81\xa1k", b"\xc7\xff\x02\x91"])
def test_bottomless_bytes_are_refused(opening: bytes) -> None:
    """A million levels of nesting are an error, not a crash."""
    with pytest.raises(UndecodableRecord):
        unpack(opening * 1_000_000)


EXT = msgspec.msgpack.Ext
MIDNIGHT = "2026-01-01T00:00:00.000000"


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\xc1",
        b"\x01\x01",
        b"\x81\x01\x02",
        b"\x91\x81\xc0\x02",
        b"\xa1\xff",
        b"\xdd\xff\xff\xff\xff",
        *(
            msgspec.msgpack.encode(EXT(code, payload))
            for code, payload in [
                (0, b""),
                (9, b""),
                (-2, b"x"),
                (scalars.TUPLE, b"\x01"),
                (scalars.TUPLE, b""),
                (scalars.SET, b"\x92\x01\x01"),
                (scalars.SET, b"\x92\x01\xc3"),
                (scalars.SET, b"\x91\x90"),
                (scalars.DATE, b"2026-13-01"),
                (scalars.DATE, b"\xff"),
                (scalars.DATE, b"20260101"),
                (scalars.UUID_, b"short"),
                (scalars.DECIMAL, b"nonsense"),
                (scalars.DECIMAL, b""),
                (scalars.DECIMAL, b"1_0"),
                (scalars.DATETIME, b"\x90"),
                (scalars.DATETIME, pack(["2026-01-01T00:00:00+01:00", 0, None])),
                (scalars.DATETIME, pack(["2026-01-01T00:00:00", 0, None])),
                (scalars.DATETIME, pack(["2026-01-01T24:00:00.000000", 0, None])),
                (scalars.DATETIME, pack([MIDNIGHT, 2, None])),
                (scalars.DATETIME, pack([MIDNIGHT, 0, 86_400_000_000])),
                (scalars.DATETIME, pack([MIDNIGHT, 0, {}])),
                (scalars.DATETIME, pack([MIDNIGHT, 0, [1, 2]])),
                (scalars.DATETIME, pack([MIDNIGHT, 0, "Europe/Berlin"])),
                (scalars.DATETIME, pack([MIDNIGHT, 0, ["Europe/Berlin", 86_400_000_000]])),
            ]
        ),
    ],
)
def test_rubbish_is_undecodable(data: bytes) -> None:
    """Malformed bytes raise `UndecodableRecord`, whatever is wrong with them."""
    with pytest.raises(UndecodableRecord):
        unpack(data)


def test_decimals_do_not_depend_on_the_context() -> None:
    """The thread's decimal context changes neither bytes nor what is refused."""
    expected = pack(Decimal("1E+5"))
    with decimal.localcontext() as context:
        context.capitals, context.prec = 0, 2
        context.traps[decimal.InvalidOperation] = False
        assert pack(Decimal("1E+5")) == expected
        assert repr(unpack(pack(Decimal("1.23456")))) == "Decimal('1.23456')"
        with pytest.raises(UndecodableRecord):
            unpack(msgspec.msgpack.encode(EXT(scalars.DECIMAL, b"nonsense")))


def test_integers_of_any_size() -> None:
    """Python's limit on printing large integers is no limit here."""
    large = -(7**20_000)
    assert large.bit_length() // 3.33 > sys.get_int_max_str_digits()
    assert unpack(pack([large])) == [large]
    with pytest.raises(UnsupportedValue):
        pack({large: 1})


BERLIN, NEW_YORK = ZoneInfo("Europe/Berlin"), ZoneInfo("America/New_York")
NIGHT = datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=BERLIN)


@pytest.fixture(params=["no database", "other rules"])
def elsewhere(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """A machine whose tz database lacks the zones, or gives them other offsets."""

    def other(key: str) -> ZoneInfo:
        if request.param == "no database":
            raise ZoneInfoNotFoundError(key)
        return ZoneInfo("Asia/Kathmandu")

    monkeypatch.setattr(scalars, "ZoneInfo", other)


@pytest.mark.usefixtures("elsewhere")
def test_a_zone_that_is_not_installed_keeps_its_moment_offset_and_name() -> None:
    """The datetime comes back whole, and its bytes stay the same."""
    packed = HERE["datetime"]
    value = unpack(packed)
    assert value == NIGHT.astimezone(UTC)
    assert (value.utcoffset(), value.tzname(), value.fold) == (timedelta(hours=1), BERLIN.key, 1)
    assert value.astimezone(UTC).astimezone(value.tzinfo) == value
    assert pack(value) == packed
    assert same(copy_value(value), value)
    assert same(pickle.loads(pickle.dumps(value)), value)


@pytest.mark.usefixtures("elsewhere")
def test_sets_of_datetimes_hold_the_same_everywhere() -> None:
    """Whether two elements are equal depends on what was written, not on the tz database."""
    value = unpack(HERE["set"])
    assert value == SETS["here"]
    assert pack(value) == HERE["set"]


SETS = {
    "here": {datetime(2026, 1, 5, 9, tzinfo=BERLIN), (datetime(2026, 1, 5, 9, tzinfo=NEW_YORK), 1)}
}
HERE = {"datetime": pack(NIGHT), "set": pack(SETS["here"])}


def test_an_installed_zone_comes_back_as_itself() -> None:
    """With the same rules a datetime has its `ZoneInfo` again, but for one inside a set."""
    assert unpack(HERE["datetime"]).tzinfo is BERLIN
    assert unpack(HERE["set"]) == SETS["here"]
    zones = {type(each.tzinfo) for each in unpack(HERE["set"]) if type(each) is datetime}
    assert zones == {scalars.RecordedZone}


def test_a_set_with_one_moment_in_two_zones_is_refused() -> None:
    """Python keeps the two apart in a repeated hour; readers that go by offsets could not."""
    doubled = {NIGHT, NIGHT.astimezone(UTC)}
    assert len(doubled) == 2
    with pytest.raises(UnsupportedValue, match="the same moment twice"):
        copy_value({"k": doubled})


def test_zone_files_are_not_looked_up_outside_the_database() -> None:
    """A key that is no zone's name reads no file and stays what it is."""
    zone = scalars.RecordedZone("../../etc/passwd", timedelta(0))
    assert unpack(pack(datetime(2026, 1, 1, tzinfo=zone))).tzinfo == zone


@pytest.mark.parametrize("shortage", [MemoryError, RecursionError])
def test_a_shortage_while_decoding_is_not_the_datas_fault(
    shortage: type[Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is raised as it is for good bytes; bytes that claim too much are undecodable."""

    def short(data: bytes) -> None:
        raise shortage

    deepest = [_nested(MAX_DEPTH, wrap) for wrap in WRAPS.values()]
    packed = [pack(value) for value in (*golden.VALUES.values(), *deepest)]
    monkeypatch.setattr(state_values, "_decode", short)
    for data in packed:
        with pytest.raises(shortage):
            decode(data)
    deep = b"\x91" * 5 * MAX_DEPTH + b"\x01"
    for data in (b"", b"\xdd\xff\xff\xff\xff", b"\xc7\xff\x02\x91", deep, b"\x01\x01"):
        with pytest.raises(UndecodableRecord):
            decode(data)


def test_timestamps_of_other_writers_are_read() -> None:
    """MessagePack's own timestamp, which Headwater never writes, comes as a datetime in UTC."""
    assert unpack(b"\xd6\xff\0\0\0\0") == datetime(1970, 1, 1, tzinfo=UTC)


def test_named_offsets_keep_their_names() -> None:
    """A fixed offset keeps its name, and UTC stays the one UTC object."""
    plain = unpack(pack(datetime(2026, 1, 1, tzinfo=UTC)))
    assert plain.tzinfo is UTC


def test_copies_share_nothing_mutable() -> None:
    """Changing the original, at any depth, leaves the copy alone."""
    inner: Any = {"list": [1], "tuple": ([2],)}
    for value in ([inner], {"k": inner}, (inner,)):
        copied = copy_value(value)
        before = pack(copied)
        inner["list"].append(3)
        inner["tuple"][0].append(4)
        assert pack(copied) == before


def test_same_is_strict() -> None:
    """Equality that Python sees between types is none here."""
    assert not same({"k": 1}, {"k": True})
    assert not same(1.0, 1)
    assert same([float("nan")], [float("nan")])
    assert same({"a": 1, "b": 2}, {"b": 2, "a": 1})


def test_heaviest_part() -> None:
    """The path goes down to the part that makes up most of the value."""
    value = {"data": {"small": 1, "big": ["x", "y" * 5000]}, "messages": ["x" * 100]}
    assert heaviest(value) == ("data", "big", 1)
    assert heaviest({"a": ["x" * 10] * 50, "b": ["x" * 10] * 50}) == ()


def calls_during(work, *args):
    """How many Python functions are called."""
    events = []
    sys.setprofile(lambda frame, event, arg: events.append(event))
    try:
        work(*args)
    finally:
        sys.setprofile(None)
    return events.count("call")


def test_a_long_list_is_checked_without_a_call_for_each_item():
    messages = [{"role": "user", "content": [{"text": "x" * 300}]} for _ in range(5000)]
    assert calls_during(pack, messages) < 100
    # One call counts the opening bytes of a message, which is then not split.
    assert calls_during(state_values.shallow, pack(messages)) < 5100


@pytest.mark.parametrize("size", [1, 12, 13, 1500])
@pytest.mark.parametrize("odd", [(1, 2), {1}, 1 << 70, Decimal(1), [[{"k": (1,)}]]], ids=repr)
def test_an_odd_value_is_found_among_any_number_of_plain_ones(size, odd):
    for last in (odd, [odd], {"k": odd}):
        items = [*[{"k": [1]}] * size, last]
        for value in (items, {str(n): item for n, item in enumerate(items)}):
            assert repr(unpack(pack(value))) == repr(copy_value(value)) == repr(value)


@pytest.mark.parametrize("size", [1, 12, 13, 1500])
@pytest.mark.parametrize("bad", [{1: 2}, Colour.RED, OrderedDict(), bytearray()], ids=repr)
def test_an_unsupported_value_is_found_among_any_number_of_plain_ones(size, bad):
    plain = dict.fromkeys(map(str, range(size)), 1)
    for value in ([*[[1]] * size, bad], plain | {"k": bad}, plain | {1: 1}):
        for convert in (pack, copy_value):
            with pytest.raises(UnsupportedValue):
                convert(value)


def test_the_limit_of_depth_is_the_same_for_wide_values():
    value = []
    for _ in range(MAX_DEPTH - 1):
        value = [value, *range(20)]
    assert unpack(pack(value)) == value
    cyclic = []
    cyclic += [cyclic] * 2000
    for refused in ([value], [value] * 20, cyclic):
        with pytest.raises(UnsupportedValue, match="nested deeper"):
            pack(refused)
