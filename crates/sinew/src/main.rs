//! The `sinew` binary: server, demo cluster, client and load generator in one program.
//!
//! This crate turns arguments, environment variables and files into validated values such as a member's `Config`, and
//! dispatches to the subcommands. It makes no decisions about the data.

mod allocator;
mod cert;
mod cli;
mod demo;
mod logging;
mod recover;
#[cfg(test)]
mod reference;
mod running_server;
mod serve;
mod shell_docs;
mod signals;
mod sim;
mod snapshot;

use std::io::Write;
use std::process::ExitCode;

use cli::Invocation;
use connect::{Failure, terminal};
use snapshot::LocalSnapshots;

/// Exit code for a rejected request or a server failure.
const EXIT_FAILURE: u8 = 1;
/// Exit code for an invalid command line.
const EXIT_USAGE: u8 = 2;

fn main() -> ExitCode {
    let args: Vec<_> = std::env::args_os().collect();
    if let [program, arguments @ ..] = &args[..]
        && program == ctl::guardian::NAME
    {
        return exit(ctl::guardian::run(arguments));
    }
    if let Err(error) = allocator::start_purging() {
        return exit(Err(Failure::Request(format!("cannot start a thread: {error}"))));
    }
    member::metrics::process::report_allocations(allocator::allocations);
    let invocation = cli::parse(args, &|name| std::env::var_os(name));
    if matches!(invocation, Ok(Invocation::Client(..) | Invocation::Check(..))) {
        // These commands run programs of the user, which would inherit the allocator's setting.
        platform::system().allow_huge_pages();
    }
    match invocation {
        Ok(Invocation::Serve(flags, sources)) => exit(serve::run(&flags, &sources)),
        Ok(Invocation::Edge(flags, sources)) => exit(serve::run_edge(&flags, &sources)),
        Ok(Invocation::Demo(arguments)) => exit(demo::run(&arguments)),
        Ok(Invocation::Recover(arguments)) => exit(recover::run(&arguments)),
        Ok(Invocation::Cert(arguments)) => exit(cert::run(&arguments, &mut terminal::stdout())),
        Ok(Invocation::Bench(arguments)) => bench::run(*arguments),
        Ok(Invocation::Sim(arguments)) => exit(sim::run(&arguments)),
        Ok(Invocation::CompareProtocols(arguments)) => exit(sim::compare::run(&arguments)),
        Ok(Invocation::Check(arguments, globals)) => {
            exit(globals.settings().and_then(|settings| check_cluster::run(*arguments, &settings)))
        }
        Ok(Invocation::Completion(arguments)) => exit(shell_docs::completion(&arguments, cli::documented())),
        Ok(Invocation::Manual(arguments)) => exit(shell_docs::manual(&arguments, cli::documented())),
        Ok(Invocation::Status(arguments, globals)) => exit(ctl::status(&arguments, *globals)),
        Ok(Invocation::Top(arguments, globals)) => exit(ctl::top(&arguments, *globals)),
        Ok(Invocation::Migrate(arguments, globals)) => exit(ctl::migrate(&arguments, *globals, &LocalSnapshots)),
        Ok(Invocation::Backup(arguments, globals)) => exit(
            logging::install("info", "console", "stderr", None)
                .and_then(|_| ctl::backup(&arguments, *globals, &LocalSnapshots)),
        ),
        Ok(Invocation::Verify(arguments, globals)) => exit(ctl::verify(&arguments, *globals)),
        Ok(Invocation::Client(command, globals)) => exit(ctl::run(*command, *globals, &LocalSnapshots)),
        Err(error) if error.use_stderr() => {
            // The error quotes arguments, so clap must not print it. If the stream is closed, the exit code remains.
            let _ = write!(terminal::stderr(), "{}", error.render());
            ExitCode::from(EXIT_USAGE)
        }
        Err(help) => {
            // If standard output is closed, nobody is reading the help.
            let _ = help.print();
            ExitCode::SUCCESS
        }
    }
}

/// Prints the error, if any, and chooses the exit code.
fn exit(result: Result<(), Failure>) -> ExitCode {
    let (code, text) = match result {
        Ok(()) => return ExitCode::SUCCESS,
        Err(Failure::Silent) => return ExitCode::from(EXIT_FAILURE),
        Err(Failure::Exit(code)) => return ExitCode::from(code),
        Err(Failure::Usage(text)) => (EXIT_USAGE, text),
        Err(Failure::Request(text) | Failure::Server(_, text)) => (EXIT_FAILURE, text),
    };
    // If standard error is closed, the exit code still reports the failure.
    let _ = writeln!(terminal::stderr(), "Error: {text}");
    ExitCode::from(code)
}
