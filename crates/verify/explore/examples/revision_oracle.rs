//! Model-checks the revision oracle within the bounds given on the command line.
//!
//! `cargo run -p explore --profile planted -F examples --example revision_oracle -- writes=2,clock_elections=1`. Each
//! argument is one search.

use std::process::ExitCode;
use std::time::Instant;

use explore::revision_oracle::{Config, run};

#[expect(clippy::print_stdout, clippy::print_stderr, reason = "a command-line tool")]
fn main() -> ExitCode {
    for bounds in std::env::args().skip(1) {
        let config: Config = match bounds.parse() {
            Ok(config) => config,
            Err(error) => {
                eprintln!("{error}");
                return ExitCode::from(2);
            }
        };
        let start = Instant::now();
        let report = run(&config);
        println!("{bounds}: {} states in {:.1?}", report.states, start.elapsed());
        if let Some(counterexample) = report.counterexample {
            println!("{counterexample}");
            return ExitCode::FAILURE;
        }
    }
    ExitCode::SUCCESS
}
