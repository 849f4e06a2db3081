"""Writes three plans as the elected leader. Start several copies: they take turns."""

import socket

import sinew

with sinew.connect() as db, db.lock("scheduler", value=socket.gethostname()) as leader:
    for number in range(3):
        # A deposed leader gets sinew.FenceLost here, even if it has not noticed the loss yet.
        leader.put("plan", f"plan {number} of leader {leader.token}")
        print("wrote plan", number)
        if leader.lost.wait(0.2):
            break
