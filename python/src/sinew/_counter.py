"""A counter whose writers do not conflict: each has its own key, and the value is the sum of all keys."""

import random

from ._client import Client
from ._keys import Data, encode, span
from ._proto import pb
from ._transaction import Transaction

# From this number of keys on, a new writer merges two old keys into its own.
KEYS_MAX = 1000


class Counter:
    """The sum of the decimal values under a prefix, which must have no other keys. A missing final `/` is added."""

    def __init__(self, prefix: Data) -> None:
        self.prefix = encode(prefix).removesuffix(b"/") + b"/"

    def add(self, tx: Transaction, amount: int = 1) -> None:
        """Adds to the counter when the transaction commits."""
        key = self.prefix + tx._writer
        own = int(tx[key]) if key in tx else self._fold(tx)
        tx[key] = f"{own + amount:d}"

    def value(self, source: Client | Transaction) -> int:
        """Reads the counter. In a transaction that writes, this conflicts with every concurrent `add`."""
        return sum(int(entry.value) for entry in source.list(self.prefix))

    def _fold(self, tx: Transaction) -> int:
        """Deletes keys whose writers have probably exited, and returns their sum. Only those keys are guarded."""
        request = pb.RangeRequest(
            **span(self.prefix), keys_only=True, limit=KEYS_MAX // 2, sort_target="MOD", sort_order="ASCEND"
        )
        oldest = tx._stored.run(lambda: tx._stored.range(request))
        total = 0
        if oldest.count >= KEYS_MAX:
            for kv in random.sample(list(oldest.kvs), 2):
                total += int(tx.get(kv.key) or 0)
                del tx[kv.key]
        return total
