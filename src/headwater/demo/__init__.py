"""The demo: agents on nodes audit what is installed on this machine, while processes are killed.

:mod:`plan` deals the work out, :mod:`audit` does it, and :mod:`auditor` is the hosted agent.
:mod:`scenario` starts the nodes and services and kills two of them, :mod:`timeline` reports what
follows, and :mod:`verdict` compares the recovered states with what was acknowledged and with an
uninterrupted run. :mod:`run` puts them together.

The demo starts the same processes as a deployment, and counts steps in a log outside of Kafka. It
first measures the machine's speed, and lengthens its leases and timeouts on a slow one. With a
fixed lease of 0.6 s, no node started at a load of 30 on two cores. The default lease would add 2.4
s to each recovery on an idle machine.
"""
