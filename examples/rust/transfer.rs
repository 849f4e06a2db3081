//! Moves money between two accounts exactly once, even if a member fails during the commit.

#![expect(clippy::print_stdout, reason = "an example")]

use sinew_client::{BoxError, Client, Counter, Transaction};

async fn balance(tx: &mut Transaction, account: &str) -> Result<u64, BoxError> {
    Ok(str::from_utf8(&tx.get(account).await?.ok_or("no such account")?)?.parse()?)
}

async fn transfer(tx: &mut Transaction, source: &str, target: &str, amount: u64) -> Result<u64, BoxError> {
    let rest = balance(tx, source).await?.checked_sub(amount).ok_or("insufficient funds")?;
    tx.put(source, rest.to_string());
    let sum = balance(tx, target).await? + amount;
    tx.put(target, sum.to_string());
    Counter::new("transfers/").add(tx, 1).await?;
    Ok(rest)
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() -> Result<(), BoxError> {
    let db = Client::from_env().await?;
    db.put("accounts/ann", "100").await?;
    db.put("accounts/bob", "0").await?;
    let rest = db.transact(async |tx| transfer(tx, "accounts/ann", "accounts/bob", 30).await).await?;
    println!("ann has {rest} left");
    Ok(())
}
