//! The Rust program of the tests in `python/tests`. Each module has a counterpart in `participant` there, which
//! specifies its behaviour.

#![expect(clippy::print_stdout, reason = "the tests read its output")]

mod bank;
mod driver;

use sinew_client::BoxError;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), BoxError> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match &arguments[..] {
        [role, root, name, job, flags @ ..] if role == "bank" => bank::run(root, name, job, flags).await,
        [role] if role == "driver" => driver::run().await,
        _ => Err("usage: participant bank ROOT NAME JOB [--no-settle], or participant driver".into()),
    }
}
