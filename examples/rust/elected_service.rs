//! A service of which one instance is active at a time. The writes of an instance that was replaced are refused.

#![expect(clippy::print_stdout, reason = "an example")]

use std::time::Duration;

use sinew_client::{Client, Error};

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() -> Result<(), Error> {
    let db = Client::from_env().await?;
    let leader = db.elect("scheduler", format!("process {}", std::process::id())).await?;
    for round in 1..=3 {
        leader.put("plan", format!("round {round}")).await?;
        println!("planned round {round} with token {}", leader.token());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    leader.release().await
}
