"""`python -m examples.research`: Headwater's services, a node and one question."""

from uuid import uuid4

import headwater
from examples.mock_server import local_fleet, search_names

with local_fleet("examples.research.agents", search_names), headwater.connect() as hw:
    agent_id = f"research-{uuid4().hex[:8]}"
    hw.start(agent_id, kind="research", task="Where do the Danube and the Rhine rise?")
    print(hw.result(agent_id))
