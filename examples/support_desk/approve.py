"""`python -m examples.support_desk.approve`: asks you about each refund that waits."""

import headwater

with headwater.connect() as hw:
    for ticket in hw.agents(kind="Ticket", waiting_for="approval"):
        topic = f"approval-{(state := hw.get(ticket, level='strong').state).step}"
        approved = input(f"{ticket}: refund {state.data['refund']}? [y/n] ") == "y"
        print(hw.call(ticket, approved, topic=topic, key=topic, timeout=60))  # the first one counts
        *_, last = hw.watch(ticket, until_finished=True, timeout=10)
        print(last.outcome or "The ticket is still open.")
