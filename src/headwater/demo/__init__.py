"""The demo: agents on nodes audit what is installed on this machine, while processes are killed.

:mod:`plan` deals the work out, :mod:`audit` does it, and :mod:`auditor` is the hosted agent.
:mod:`scenario` starts the nodes and services and kills two of them, :mod:`timeline` reports what
follows, and :mod:`verdict` compares the recovered states with what was acknowledged and with an
uninterrupted run. :mod:`run` puts them together.
"""
