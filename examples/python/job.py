"""Counts words in parallel. Each task's result and its addition to the total are committed together, once."""

import uuid

import sinew

name = f"words-{uuid.uuid4().hex}"
total = sinew.Counter(f"totals/{name}/")


def count(task: sinew.Task) -> str:
    words = len(task.payload.split())
    total.add(task.tx, words)
    return str(words)


with sinew.connect() as db:
    job = db.submit(name, ["two words", "and three more"])
    db.work(name, count, parallel=2)  # on any number of machines
    print([int(result) for result in job.results()], "total", total.value(db))
