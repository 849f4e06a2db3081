"""Places an order, and waits until ship.py has shipped it: python place.py ORDER QUANTITY"""

import sys

import sinew

STOCK = 100


@sinew.transactional
def place(tx: sinew.Transaction, shipping: sinew.Queue, order: str, quantity: int) -> sinew.QueuedTask:
    if f"store/orders/{order}" in tx:
        raise ValueError(f"{order} was already placed")
    tx[f"store/orders/{order}"] = "placed"
    task = shipping.add(tx, {"order": order, "quantity": quantity})
    sold = int(tx.get("store/sold") or 0) + quantity
    if sold > STOCK:
        raise ValueError("out of stock")  # aborts the order and its task
    tx["store/sold"] = str(sold)
    return task


with sinew.connect() as db:
    shipping = db.queue("parcels", codec=sinew.JSON)
    try:
        print(place(db, shipping, sys.argv[1], int(sys.argv[2])).result())
    except ValueError as reason:
        print("aborted:", reason)
