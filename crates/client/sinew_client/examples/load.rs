//! The client on this library that runs the steps `rust` of `cargo xtask bench`.
//!
//! Its arguments, input and output are those of `tests/conformance/etcd_client/src/bin/load`, to which it is compared.

#![expect(clippy::print_stdout, reason = "the benchmark reads the output")]

use std::collections::HashMap;

use sinew_client::{Addition, BoxError, Client, Error, QueueSettings, Watch};
use tokio::task::{JoinSet, spawn_blocking};

const VALUE: [u8; 256] = [0; 256];
const PAYLOAD: [u8; 100] = [0; 100];
const STRIDE: usize = 7919;

#[derive(Clone)]
struct Step {
    operation: String,
    parameters: HashMap<String, String>,
    keys: usize,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), BoxError> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [endpoints, keys] = arguments.as_slice() else { return Err("usage: load HOST:PORT,... KEYS".into()) };
    let db = Client::builder(endpoints.split(',')).connect().await?;
    let mut watch = None;
    while let Some(line) = spawn_blocking(|| std::io::stdin().lines().next()).await?.transpose()? {
        let (operation, parameters) = line.split_once(' ').unwrap_or((&line, ""));
        let pairs = parameters.split_whitespace().filter_map(|word| word.split_once('='));
        let parameters = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        let step = Step { operation: operation.to_owned(), parameters, keys: keys.parse()? };
        run(&db, &step, &mut watch).await?;
        println!(r#"{{"operations":{}}}"#, step.number("count"));
    }
    Ok(())
}

async fn run(db: &Client, step: &Step, watch: &mut Option<Watch>) -> Result<(), BoxError> {
    let count = step.number("count");
    let slots = step.number("clients") as u32;
    let name = step.parameters.get("name").map_or("", String::as_str);
    match step.operation.as_str() {
        "connect" => drop(db.get(step.key(0, 0)).await?),
        "watch" => *watch = Some(db.watch("bench/").await?),
        "receive" => {
            for _ in 0..count {
                assert!(watch.as_mut().ok_or("there is no watch")?.next().await?.value.is_some(), "a put");
            }
        }
        "work-queue" => {
            let queue = db.queue(name, QueueSettings::default()).await?;
            let emptied = async { queue.emptied().await.expect("the queue exists") };
            let tally = queue.work_until(emptied, slots, async |task| Ok(task.done(""))).await?;
            assert_eq!(tally.committed as usize, count, "the committed tasks");
        }
        "submit" => drop(db.submit(name, vec![PAYLOAD; count]).await?),
        "work-job" => {
            let tally = db.job(name).work(slots, async |task| Ok(task.done(""))).await?;
            assert_eq!(tally.committed as usize, count, "the committed tasks");
        }
        _ => {
            let spawn = |first| repeat(db.clone(), step.clone(), name.to_owned(), first);
            let clients: JoinSet<_> = (0..step.number("clients")).map(spawn).collect();
            clients.join_all().await.into_iter().collect::<Result<(), _>>()?;
        }
    }
    Ok(())
}

/// Runs one client's share of the operations.
async fn repeat(db: Client, step: Step, name: String, first: usize) -> Result<(), BoxError> {
    let span = step.number("span");
    let queue = if step.operation == "add" { Some(db.queue(&name, QueueSettings::default()).await?) } else { None };
    for nth in (first..step.number("count")).step_by(step.number("clients")) {
        let key = step.key(nth, 0);
        match (step.operation.as_str(), &queue) {
            (_, Some(queue)) => drop(queue.add(Addition::new(PAYLOAD)).await?),
            ("queue", _) => drop(db.queue(format!("{name}-{nth}"), QueueSettings::default()).await?),
            ("put", _) => assert!(db.put(key, VALUE).await? > 0, "a revision"),
            ("get", _) if span == 1 => assert!(db.get(key).await?.is_some(), "a value"),
            ("get", _) => assert_eq!(db.range(key, step.key(nth, span)).await?.len(), span, "the keys"),
            ("lock", _) => db.lock(format!("locks/{nth}")).await?.release().await?,
            ("cas", _) => swap(&db, key, (0..step.number("width")).map(|at| step.key(nth + at, 0)).collect()).await?,
            (other, _) => return Err(format!("unknown operation `{other}`").into()),
        }
    }
    Ok(())
}

async fn swap(db: &Client, read: String, written: Vec<String>) -> Result<(), Error> {
    db.transact(async move |tx| {
        assert!(tx.get(read).await?.is_some(), "a value");
        for key in written {
            tx.put(key, VALUE);
        }
        Ok(())
    })
    .await
}

impl Step {
    fn number(&self, name: &str) -> usize {
        self.parameters.get(name).map_or(1, |text| text.parse().expect("the table of cases has a number here"))
    }

    fn key(&self, nth: usize, offset: usize) -> String {
        format!("bench/{:026}", nth * STRIDE % (self.keys + 1 - self.number("span")) + offset)
    }
}
