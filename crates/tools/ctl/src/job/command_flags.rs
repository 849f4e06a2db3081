//! The flags that describe a worker's command, shared by `job work` and `queue work`.

use std::ffi::OsString;

use clap::Args;
use connect::{Failure, Settings};
use jobs::pool_set;

use super::template::{SAFE_FORM, Template};
use super::worker::RunOptions;
use crate::streams::Streams;

/// The maximum of `--parallel`.
const PARALLEL_MAX: u64 = pool_set::CAPACITY_MAX as u64;

/// The command, and how it is run.
#[derive(Debug, Args)]
pub(super) struct CommandArgs {
    /// Command to run; all following arguments, including flags, are passed to it
    #[arg(trailing_var_arg = true, required = true)]
    command: Vec<OsString>,
    /// Number of tasks to run concurrently
    #[arg(long, default_value_t = 1, value_name = "COUNT")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=PARALLEL_MAX))]
    pub(super) parallel: u64,
    /// Reuse the command's process for many tasks. The command must read one task per line and write one result per
    /// line. In this mode, the SINEW_ variables are not set, and placeholders such as {task} cannot be used
    #[arg(long)]
    lines: bool,
    /// Maximum size of a result
    #[arg(long, default_value_t = 65_536, value_name = "BYTES")]
    #[arg(value_parser = connect::flags::size_in(1..=1_000_000_u64))]
    result_bytes: u64,
}

impl CommandArgs {
    /// Checks that the command can run, and warns about a placeholder in an inline script.
    pub(super) fn options(&self, settings: &Settings, streams: &mut Streams<'_>) -> Result<RunOptions, Failure> {
        let options = RunOptions {
            command: Template::new(self.command.clone()),
            updates: false,
            by_line: self.lines,
            result_bytes_max: usize::try_from(self.result_bytes).unwrap_or(usize::MAX),
            fences: settings.fences.clone(),
        };
        options.check()?;
        if let Some(name) = options.command.placeholder_in_code() {
            writeln!(
                streams.err,
                "Warning: a task fails unless its {name} is a plain word; for other text, {SAFE_FORM}"
            )?;
        }
        Ok(options)
    }
}
