//! Ships an order exactly if it was placed, because one transaction stores the order and adds its task.
//!
//! `orders work` is a worker, of which any number may run. `orders place` places some orders, and waits for their
//! results. Without an argument, one process does both.

#![expect(clippy::print_stdout, reason = "an example")]

use sinew_client::{Addition, BoxError, Client, Error, Finished, Queue, QueueSettings, QueuedTask, Task, Transaction};
use tokio::signal::unix::{SignalKind, signal};

/// Takes apples from the stock. After an error, neither the order nor its task exists.
async fn place(tx: &mut Transaction, shipping: &Queue, customer: &str, apples: u64) -> Result<QueuedTask, BoxError> {
    let task = shipping.add_in(tx, Addition::new(customer));
    tx.put(format!("shop/orders/{}", task.id()), apples.to_string());
    let stock: u64 = str::from_utf8(&tx.get("shop/stock").await?.ok_or("no stock")?)?.parse()?;
    let rest = stock.checked_sub(apples).ok_or("out of stock")?;
    tx.put("shop/stock", rest.to_string());
    Ok(task)
}

/// This can run more than once for an order. Only `task.tx` commits once, so pass `task.id` to any other service as an
/// idempotency key.
async fn ship(mut task: Task) -> Result<Finished, BoxError> {
    let label = format!("a parcel for {}", str::from_utf8(&task.payload)?);
    task.tx.put(format!("shop/parcels/{}", task.id), &label);
    Ok(task.done(label))
}

async fn produce(db: &Client, shipping: &Queue) -> Result<(), BoxError> {
    db.put("shop/stock", "5").await?;
    for (customer, apples) in [("ann", 3), ("bob", 4), ("eve", 2)] {
        match db.transact(async |tx| place(tx, shipping, customer, apples).await).await {
            Ok(task) => println!("shipped {}", task.result().await?.escape_ascii()),
            // An error of the cluster may have an unknown outcome.
            Err(error) if error.is::<Error>() => return Err(error),
            Err(reason) => println!("no order for {customer}: {reason}"),
        }
    }
    Ok(())
}

/// Works until SIGTERM, and then finishes the running tasks.
async fn work(shipping: &Queue) -> Result<(), BoxError> {
    let mut terminate = signal(SignalKind::terminate())?;
    let stop = async {
        terminate.recv().await;
    };
    println!("{}", shipping.work_until(stop, 8, ship).await?);
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() -> Result<(), BoxError> {
    let db = Client::from_env().await?;
    let shipping = db.queue("shipping", QueueSettings::default()).await?;
    match std::env::args().nth(1).as_deref() {
        Some("place") => produce(&db, &shipping).await,
        Some("work") => work(&shipping).await,
        _ => tokio::select! {
            produced = produce(&db, &shipping) => produced,
            worked = work(&shipping) => worked,
        },
    }
}
