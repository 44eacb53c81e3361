from benchmarks import scale
from benchmarks.traffic import _AnswerReader, _record_bytes


def test_the_fields_of_a_round():
    four = {"nodes_fetched_kb_events": 15, "written_kb_events": 10, "cpu_ms_worker": 12}
    four |= {"most_lives_of_a_worker": 110, "lives": 400, "light_cpu_ms_worker": 21}
    one = {"cpu_ms_worker": 10, "light_cpu_ms_worker": 20, "paced_cpu_ms_worker": 20}
    found = scale.figures(one, four | {"paced_cpu_ms_worker": 25})
    assert found.pop("paced_cpu_4_over_1") == 1.25
    assert found.pop("light_cpu_4_over_1") == 1.05
    assert found == {"log_reads": 1.5, "cpu_4_over_1": 1.2, "largest_share": 1.1}


def test_only_the_records_of_a_fetch_count_for_their_topic():
    aborted, tagged = b"\x02" + bytes(17), b"\x01\x01\x03abc"
    large = bytes(30) + aborted + bytes(4) + b"\xad\x02" + b"r" * 300 + tagged
    small = bytes(35) + b"\x06" + b"r" * 5 + b"\x00"
    first = b"a" * 16 + b"\x03" + large + small + b"\x00"
    second = b"b" * 16 + b"\x02" + bytes(37) + b"\x00"
    answer = _AnswerReader(bytes(15) + b"\x03" + first + second + b"\x00")
    assert list(_record_bytes(answer)) == [(b"a" * 16, 305), (b"b" * 16, 0)]
