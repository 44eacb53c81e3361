"""The console: read-only web pages of the fleet, its agents and its incidents.

``/`` shows health, counts by status, open failures, messages that are set aside, nodes, services
and 15 minutes of metrics. It takes ``of=kind:NAME`` or ``of=node:ID``.

``/agents`` lists 50 agents a page. It selects them from the index by ``kind``,
``label=name=value``, ``prefix``, ``status`` and ``waiting_for``, and examines at most 1,000 of
them, in the order of their ids from ``after`` on. It applies ``q`` (part of an id or session),
``label=name``, ``owner``, ``sort`` and ``page`` only to the examined agents.

``/agents/ID`` takes ``tab``, and ``at``, which is a version, time or checkpoint. The tab ``state``
takes ``path=["data","plan"]``, and ``diff`` takes ``from``. The status and the tabs ``timeline``,
``checkpoints`` and ``inbox`` ignore ``at``.

``/sources`` shows sources, limits, schedules (paged by ``after``) and dead letters (by ``page``).
``/incidents`` takes ``q``, ``page``, and ``status=open``, ``resolved`` or ``drill``.

The modules ``visitors``, ``listing``, ``census``, ``sources`` and ``cluster`` describe their own
limits.

Notes:
- Pages refresh about once a second, or less often if they are slow. Past versions do not refresh,
  and plots advance with the windows of insights. Only the refresh and the keys ``/``, ``[`` and
  ``]`` need JavaScript.
- The conversation does not render Markdown, and shows only the names of attachments.
- A large state is read whole, and shown in pages. A deleted agent has no page. An agent from before
  0.9.0 shows its start only in its timeline.
- The tab ``checkpoints`` reads the agent's whole partition of that topic. The tab ``timeline``
  reads its partition of events once, follows the 8 most recently viewed agents, and shows the
  newest 10,000 entries.
- An alert about an agent's steps also closes when the agent gives up. It reads "Resolved" only
  if the agent was running or had a result then.
- An incident's page reads the audit log from the incident's start, and its durations compare the
  clocks of different machines. A "next step" is an agent's first change under a new claim. The page
  shows the earliest five among up to 50 recovered agents, while their events are retained.
- Ids, messages and errors are shown as text, with control characters escaped. The content security
  policy allows only the console's own script, style sheet and icon.
- Commands are quoted for a POSIX shell. An id with control characters needs a shell that supports
  ``$'...'``, such as bash or zsh.
- The button in the header says "Live" while a page refreshes, and "Retrying" while the console or
  Kafka does not answer.
- The time that an agent took to finish includes all of its waits.
"""
