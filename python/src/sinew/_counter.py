"""A counter whose writers do not conflict: each has its own key, and the value is the sum of these keys."""

from ._blocking import finish
from ._client import Client
from ._keys import Data, encode
from ._transaction import Transaction


class Counter:
    """The sum of the decimal values directly below a prefix. A missing final `/` is added."""

    def __init__(self, prefix: Data) -> None:
        self.prefix = encode(prefix).removesuffix(b"/") + b"/"

    def add(self, tx: Transaction, amount: int = 1) -> None:
        """Adds to the counter when the transaction commits."""
        if not isinstance(tx, Transaction):
            raise TypeError("a counter needs a blocking transaction: call db.transact(counter.add, amount)")
        finish(tx._core.add_to_counter(self.prefix, amount))

    def value(self, source: Client | Transaction) -> int:
        """Reads the counter. In a transaction that writes, this conflicts with every concurrent `add`."""
        core = source._handle.core if isinstance(source, Client) else source._core
        return finish(core.counter(self.prefix))
