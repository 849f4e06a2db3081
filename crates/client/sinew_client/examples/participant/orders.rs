//! Places or ships the orders of `python/tests/test_orders.py`.

use std::time::Duration;

use sinew_client::{Addition, BoxError, Builder, Client, Error, Finished, Queue, QueueSettings, Task, Transaction};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

const ROOT: &str = "shop/queue/";
const PAUSE: Duration = Duration::from_millis(50);
const DELAY: Duration = Duration::from_millis(300);

/// Why an order was not placed.
enum Abort {
    OutOfStock,
    Store(Error),
}

impl From<Error> for Abort {
    fn from(error: Error) -> Self {
        Self::Store(error)
    }
}

pub(crate) async fn produce(name: &str) -> Result<(), BoxError> {
    let (db, queue) = connect().await?;
    let input = std::thread::spawn(|| std::io::read_to_string(std::io::stdin()));
    let mut number = 0;
    while !input.is_finished() {
        let order = format!("{name}-{number}");
        match db.transact(async |tx| place(tx, &queue, &order, number).await).await {
            Ok(id) => println!("placed {order} {id}"),
            Err(Abort::OutOfStock) => println!("aborted {order}"),
            Err(Abort::Store(error)) => return Err(error.into()),
        }
        number += 1;
        sleep(PAUSE).await;
    }
    Ok(())
}

pub(crate) async fn work() -> Result<(), BoxError> {
    let (db, queue) = connect().await?;
    let mut terminate = signal(SignalKind::terminate())?;
    let stop = async {
        terminate.recv().await;
    };
    queue.work_until(stop, 1, move |task| ship(db.clone(), task)).await?;
    Ok(())
}

async fn connect() -> Result<(Client, Queue), BoxError> {
    let db = Builder::from_env()?.timeout(Duration::from_secs(60)).connect().await?.with_records(format!("{ROOT}txn/"));
    let queue = db.queue("orders", QueueSettings::default()).await?;
    Ok((db, queue))
}

async fn append(tx: &mut Transaction, key: String, text: &[u8]) -> Result<(), Error> {
    let old = tx.get(&key).await?.unwrap_or_default();
    tx.put(key, [&old[..], text].concat());
    Ok(())
}

async fn place(tx: &mut Transaction, queue: &Queue, order: &str, number: u64) -> Result<String, Abort> {
    let delay = if number.is_multiple_of(5) { DELAY } else { Duration::ZERO };
    let task = queue.add_in(tx, Addition::new(order).delay(delay));
    append(tx, format!("{ROOT}orders/{order}"), b"placed;").await?;
    let key = format!("{ROOT}sold");
    let sold: u64 = tx.get(&key).await?.map_or(0, |it| String::from_utf8_lossy(&it).parse().expect("a number"));
    tx.put(key, (sold + 1).to_string());
    if number.is_multiple_of(4) {
        return Err(Abort::OutOfStock);
    }
    Ok(task.id().to_owned())
}

async fn ship(db: Client, mut task: Task) -> Result<Finished, BoxError> {
    let order = task.payload.escape_ascii().to_string();
    println!("started {order}");
    while db.get(format!("{ROOT}hold")).await?.is_some() {
        sleep(PAUSE).await;
    }
    append(&mut task.tx, format!("{ROOT}results/{order}"), b"shipped;").await?;
    Ok(task.done(order))
}
