//! Shares a bank, a lock and a job with the other processes of `python/tests/test_shared_bank.py`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use sinew_client::{BoxError, Builder, Client, Counter, Error, ErrorKind, Finished, Task, Transaction};
use tokio::time::sleep;

const PAUSE: Duration = Duration::from_millis(50);
const TASK_DURATION: Duration = Duration::from_millis(300);
const ACCOUNTS: u64 = 8;

static IS_STOPPED: AtomicBool = AtomicBool::new(false);

pub(crate) async fn run(root: &str, name: &str, job: &str, flags: &[String]) -> Result<(), BoxError> {
    let db = Builder::from_env()?.timeout(Duration::from_secs(60)).connect().await?.with_records(format!("{root}txn/"));
    let db = if flags == ["--no-settle"] { db.without_settling() } else { db };
    std::thread::spawn(|| {
        std::io::read_to_string(std::io::stdin()).expect("standard input is readable");
        IS_STOPPED.store(true, Ordering::Relaxed);
    });
    let (job, shared_root) = (db.job(job), Arc::<str>::from(root));
    let work = job.work(2, move |task| handle(Arc::clone(&shared_root), task));
    tokio::try_join!(bank(&db, root, name), lead(&db, root, name), work)?;
    Ok(())
}

async fn continues_after_pause() -> bool {
    sleep(PAUSE).await;
    !IS_STOPPED.load(Ordering::Relaxed)
}

async fn append(tx: &mut Transaction, key: String) -> Result<(), Error> {
    let old = tx.get(&key).await?.unwrap_or_default();
    tx.put(key, [&old[..], b"applied;"].concat());
    Ok(())
}

async fn bank(db: &Client, root: &str, name: &str) -> Result<(), Error> {
    let mut number = 0;
    while continues_after_pause().await {
        let transfer = db.transact(async |tx| {
            for (account, amount) in [(number, -1), (3 * number + 1, 1)] {
                let key = format!("{root}account-{}/balance", account % ACCOUNTS);
                let value = tx.get(&key).await?;
                let balance: i64 = value.map_or(0, |it| String::from_utf8_lossy(&it).parse().expect("a balance"));
                tx.put(key, (balance + amount).to_string());
            }
            append(tx, format!("{root}ledger/{name}-{number}")).await
        });
        match transfer.await {
            Err(error) if error.kind() == ErrorKind::Unavailable => continue,
            result => result?,
        }
        println!("transfer {name}-{number}");
        number += 1;
    }
    Ok(())
}

async fn lead(db: &Client, root: &str, name: &str) -> Result<(), Error> {
    let mut number = 0;
    while continues_after_pause().await {
        let held = match db.lock_with(format!("{root}lock"), name, Duration::from_secs(15)).await {
            Err(error) if error.kind() == ErrorKind::FenceLost => continue,
            held => held?,
        };
        while continues_after_pause().await {
            number += 1;
            match held.put(format!("{root}writes/{name}-{number}"), held.token().to_string()).await {
                Err(error) if error.kind() == ErrorKind::FenceLost => {
                    println!("deposed {}", held.token());
                    break;
                }
                Err(error) if error.kind() != ErrorKind::Unavailable => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
        held.release().await?;
    }
    Ok(())
}

async fn handle(root: Arc<str>, mut task: Task) -> Result<Finished, BoxError> {
    sleep(TASK_DURATION).await;
    let payload = task.payload.clone();
    append(&mut task.tx, format!("{root}tasks/{}", payload.escape_ascii())).await?;
    Counter::new(format!("{root}count/")).add(&mut task.tx, 1).await?;
    Ok(task.done(payload))
}
