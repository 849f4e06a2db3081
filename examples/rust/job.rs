//! Distributes tasks to workers, which may run on any machine. Each result commits once, together with its writes.

#![expect(clippy::print_stdout, reason = "an example")]

use sinew_client::{BoxError, Client, Error, Finished, Task};

async fn count_words(mut task: Task) -> Result<Finished, BoxError> {
    let words = str::from_utf8(&task.payload)?.split_whitespace().count();
    task.tx.put(format!("counted/{}", task.id), "yes");
    Ok(task.done(words.to_string()))
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() -> Result<(), Error> {
    let db = Client::from_env().await?;
    let job = db.submit("word-count", ["two words", "and three more"]).await?;
    job.work(8, count_words).await?;
    for task in job.results().await? {
        println!("{}: {}", task.payload.escape_ascii(), task.result.escape_ascii());
    }
    Ok(())
}
