"""`python -m examples.support_desk.approve`: asks you about each refund that waits."""

import headwater

with headwater.connect() as hw:
    for ticket in hw.agents(kind="Ticket", waiting_for="approval"):
        seen = hw.get(ticket, level="strong")
        topic, key = f"approval-{seen.state.step}", f"approval-at-{seen.version}"  # per asking
        approved = input(f"{ticket}: refund {seen.state.data['refund']}? [y/n] ") == "y"
        print(hw.call(ticket, approved, topic=topic, key=key, timeout=60))  # the first one counts
        *_, last = hw.watch(ticket, until_finished=True, timeout=10)
        print(last.outcome or "The ticket is still open.")
