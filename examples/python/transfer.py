"""Moves money between two accounts exactly once, even if a member fails during the commit."""

import sinew


@sinew.transactional
def transfer(tx: sinew.Transaction, source: str, target: str, amount: int) -> None:
    if int(tx[source]) < amount:
        raise ValueError(f"{source} has less than {amount}")
    tx[source] = str(int(tx[source]) - amount)
    tx[target] = str(int(tx[target]) + amount)


db = sinew.connect()
db.put("accounts/ann", "100")
db.put("accounts/bob", "100")
transfer(db, "accounts/ann", "accounts/bob", 30)
for account in db.list("accounts/"):
    print(account.key.decode(), int(account.value))
