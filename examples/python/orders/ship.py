"""Ships the orders of place.py until SIGTERM. Start any number of these workers, and kill them at any time."""

from typing import Any

import sinew


def ship(task: sinew.Task[dict[str, Any]]) -> str:
    # This function can run more than once, so pass task.id to other services as an idempotency key.
    order = task.payload["order"]
    task.tx[f"store/orders/{order}"] = "shipped"  # commits with the result, once
    return f"shipped {task.payload['quantity']} items of {order}"


if __name__ == "__main__":
    with sinew.connect() as db:
        db.queue("parcels", codec=sinew.JSON).work(ship, parallel=4)  # or processes=4 for CPU-bound tasks
