//! Executes the commands of the failure scenarios. It retries nothing, so every recovery is the library's.

use std::time::Duration;

use sinew_client::{BoxError, Builder, Bytes, Cache, Client, Consistency, Error, Lock, Registration, Task, Watch};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// How long `event` waits.
const POLL_TIMEOUT: Duration = Duration::from_millis(50);

pub(crate) async fn run() -> Result<(), BoxError> {
    let mut driver = Driver::default();
    while let Some(line) = spawn_blocking(|| std::io::stdin().lines().next()).await?.transpose()? {
        let arguments: Vec<&str> = line.split_whitespace().collect();
        match driver.execute(&arguments).await {
            Ok(result) => println!("{result}"),
            Err(error) => {
                let error = error.downcast::<Error>()?;
                println!("{:?}: {}", error.kind(), error.to_string().escape_debug());
            }
        }
    }
    Ok(())
}

#[derive(Default)]
struct Driver {
    db: Option<Client>,
    cache: Option<Cache>,
    watch: Option<Watch>,
    held: Option<Lock>,
    registration: Option<Registration>,
}

impl Driver {
    async fn execute(&mut self, arguments: &[&str]) -> Result<String, BoxError> {
        let db = self.db.as_ref().ok_or("no client");
        let cache = self.cache.as_ref().ok_or("no cache");
        let held = self.held.as_ref().ok_or("no lock");
        match *arguments {
            ["connect"] => self.db = Some(Client::from_env().await?),
            ["connect", failover] => self.db = Some(Builder::from_env()?.failover(seconds(failover)?).connect().await?),
            ["cache", prefix] => self.cache = Some(db?.cache(prefix).await?),
            ["watch", prefix] => self.watch = Some(db?.watch(prefix).await?),
            ["lock", name, ttl] => self.held = Some(db?.lock_with(name, "", seconds(ttl)?).await?),
            ["register", key, ttl] => self.registration = Some(db?.register_with(key, "up", seconds(ttl)?).await?),
            ["cached", key] => return Ok(text(cache?.get(key))),
            ["age"] => return Ok(cache?.age().as_secs_f64().to_string()),
            ["event"] => return next_event(self.watch.as_mut().ok_or("no watch")?).await,
            ["state"] => return Ok(if held?.is_lost() { "lost" } else { "held" }.to_owned()),
            ["fenced", ref rest @ ..] => return call(held?, rest).await,
            ["session", ref rest @ ..] => return call(&db?.with_consistency(Consistency::Session), rest).await,
            _ => return call(db?, arguments).await,
        }
        Ok("ok".to_owned())
    }
}

async fn call(db: &Client, arguments: &[&str]) -> Result<String, BoxError> {
    match *arguments {
        ["get", key] => return Ok(text(db.get(key).await?)),
        ["put", key, size] => {
            db.put(key, "x".repeat(size.parse()?)).await?;
        }
        ["work", job, size] => {
            let size: usize = size.parse()?;
            db.job(job).work(1, move |task: Task| async move { Ok(task.done("x".repeat(size))) }).await?;
        }
        _ => return Err(format!("unknown command {arguments:?}").into()),
    }
    Ok("ok".to_owned())
}

async fn next_event(watch: &mut Watch) -> Result<String, BoxError> {
    match timeout(POLL_TIMEOUT, watch.next()).await {
        Ok(event) => Ok(text(event?.value)),
        Err(_) => Ok("pending".to_owned()),
    }
}

fn seconds(text: &str) -> Result<Duration, BoxError> {
    Ok(Duration::from_secs(text.parse()?))
}

fn text(value: Option<Bytes>) -> String {
    value.map_or_else(|| "absent".to_owned(), |value| value.escape_ascii().to_string())
}
