//! The `sinew` binary: server, throw-away cluster, client and load generator in one.
//!
//! This crate is the edge: it turns words, environment and files into checked values (`server::Config`, requests) and
//! answers into text. Nothing in it decides anything about the data.

mod cert;
mod cli;
mod demo;
mod logging;
mod recover;
mod running_server;
mod serve;
mod shell_docs;
mod signals;
mod sim;
mod snapshot;

use std::io::{self, Write};
use std::process::ExitCode;

use cli::Invocation;
use connect::Failure;
use snapshot::LocalSnapshots;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The cluster refused, or the server failed.
const FAILED: u8 = 1;
/// The command makes no sense as it was typed.
const WRONG_USAGE: u8 = 2;

fn main() -> ExitCode {
    let words = std::env::args_os().collect();
    match cli::parse(words, &|name| std::env::var_os(name)) {
        Ok(Invocation::Serve(flags, sources)) => exit(serve::run(&flags, &sources)),
        Ok(Invocation::Demo(arguments)) => exit(demo::run(&arguments)),
        Ok(Invocation::Recover(arguments)) => exit(recover::run(&arguments)),
        Ok(Invocation::Cert(arguments)) => exit(cert::run(&arguments, &mut io::stdout().lock())),
        Ok(Invocation::Bench(arguments)) => bench::run(*arguments),
        Ok(Invocation::Sim(arguments)) => exit(sim::run(&arguments)),
        Ok(Invocation::CompareProtocols(arguments)) => exit(sim::compare::run(&arguments)),
        Ok(Invocation::Check(arguments, globals)) => {
            exit(globals.settings().and_then(|settings| check_cluster::run(*arguments, &settings)))
        }
        Ok(Invocation::Completion(arguments)) => exit(shell_docs::completion(&arguments, cli::documented())),
        Ok(Invocation::Manual(arguments)) => exit(shell_docs::manual(&arguments, cli::documented())),
        Ok(Invocation::Status(globals)) => exit(ctl::status(*globals)),
        Ok(Invocation::Top(arguments, globals)) => exit(ctl::top(&arguments, *globals)),
        Ok(Invocation::Client(verb, globals)) => exit(ctl::run(*verb, *globals, &LocalSnapshots)),
        Err(error) => {
            // clap picks the stream; if even that is closed there is nobody left to tell.
            let _ = error.print();
            if error.use_stderr() { ExitCode::from(WRONG_USAGE) } else { ExitCode::SUCCESS }
        }
    }
}

/// Says what went wrong and picks the exit code.
fn exit(result: Result<(), Failure>) -> ExitCode {
    let (code, text) = match result {
        Ok(()) => return ExitCode::SUCCESS,
        Err(Failure::Silent) => return ExitCode::from(FAILED),
        Err(Failure::Exit(code)) => return ExitCode::from(code),
        Err(Failure::Usage(text)) => (WRONG_USAGE, text),
        Err(Failure::Request(text)) => (FAILED, text),
    };
    // If standard error is closed there is nobody left to tell; the exit code still says it.
    let _ = writeln!(io::stderr(), "Error: {text}");
    ExitCode::from(code)
}
