"""``./dev fuzz NAME [LIBFUZZER_OPTION...]``: ten minutes of atheris on one parser."""

import sys
from pathlib import Path

import atheris

with atheris.instrument_imports(include=["headwater"]):
    from tests.fuzz.parsers import PARSERS

LIMITS = ["-max_total_time=600", "-timeout=10", "-rss_limit_mb=1024", "-max_len=8192"]

if len(sys.argv) < 2 or sys.argv[1] not in PARSERS:
    sys.exit(f"usage: ./dev fuzz {'|'.join(PARSERS)} [LIBFUZZER_OPTION...]")
parser, to_begin = PARSERS[sys.argv[1]]
corpus = Path("build/fuzz", sys.argv[1])
corpus.mkdir(parents=True, exist_ok=True)
for number, data in enumerate(to_begin()):
    (corpus / f"valid-{number}").write_bytes(data)
options = [*LIMITS, f"-artifact_prefix={corpus}-", *sys.argv[2:]]
atheris.Setup([sys.argv[0], *options, str(corpus)], parser)
atheris.Fuzz()
