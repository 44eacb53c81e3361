"""A type that two threads decode for the first time: msgspec before 0.23 ends with SIGSEGV."""

import subprocess
import sys

import pytest

# msgspec calls Python code while it analyses a struct, and the interpreter may switch threads in
# any such call. Here, a second thread decodes in the one that begins the first nested struct.
PROGRAM = """
import sys, threading

{setup}

analysed = []

def switch(frame, event, argument):
    if event == "call" and frame.f_code.co_name == "get_class_annotations":
        analysed.append(frame)
        if len(analysed) == 2:
            other = threading.Thread(target=lambda: results.append(decode()))
            other.start()
            other.join()

results = []
sys.setprofile(switch)
results.append(decode())
sys.setprofile(None)
assert results == [value, value], "no second thread has decoded during the analysis"
"""

SETUPS = {
    "index root": """
from headwater.log.snapshots.index_pages import PageRoot, PageRun, decode_root, encode_root
value = PageRoot(runs=(PageRun(0, 1, 5),))
data = encode_root(value)
decode = lambda: decode_root(data)
""",
    "heartbeat": """
from headwater.fleet.records import AgentReport, Heartbeat
fields = dict(node_id="a", incarnation=bytes(16), kind="BEAT", sequence=1, lease_ms=1, sent_at=1)
value = Heartbeat(**fields, agents=[AgentReport(agent_id="a", kind="k")])
decode = lambda: Heartbeat.from_record(dict(fields, agents=[dict(agent_id="a", kind="k")]))
""",
}


@pytest.mark.parametrize("name", SETUPS)
def test_a_second_thread_may_decode_while_the_first_analyses_the_type(name):
    command = [sys.executable, "-c", PROGRAM.format(setup=SETUPS[name])]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
