//! The Rust program of the tests in `python/tests`. Each module has a counterpart in `participant` there, which
//! specifies its behaviour.

#![expect(clippy::print_stdout, reason = "the tests read its output")]

mod bank;
mod driver;
mod orders;

use sinew_client::BoxError;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), BoxError> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match &arguments[..] {
        [role, root, name, job, flags @ ..] if role == "bank" => bank::run(root, name, job, flags).await,
        [role] if role == "driver" => driver::run().await,
        [role, action, name] if role == "orders" && action == "produce" => orders::produce(name).await,
        [role, action] if role == "orders" && action == "work" => orders::work().await,
        _ => Err("usage: participant bank ROOT NAME JOB [--no-settle] | driver | orders (produce NAME | work)".into()),
    }
}
