//! The input and output of a subcommand.

use std::io::{Read, Write};

use connect::{Failure, Settings};

use crate::print::{AuthOutput, Output, render};

/// The standard streams of a subcommand. Tests replace them.
pub struct Streams<'a> {
    /// Standard input: values and transactions.
    pub input: &'a mut dyn Read,
    /// Standard output: results.
    pub out: &'a mut dyn Write,
    /// Standard error: warnings and errors.
    pub err: &'a mut dyn Write,
}

impl Streams<'_> {
    /// Prints a result.
    pub(crate) fn show(&mut self, output: &Output, settings: &Settings) -> Result<(), Failure> {
        let printed = render(output, settings.style).map_err(Failure::Usage)?;
        self.err.write_all(printed.err.as_bytes())?;
        self.out.write_all(&printed.out)?;
        self.out.flush()?;
        Ok(())
    }

    /// Prints the result of `auth`, `user` or `role`.
    pub(crate) fn show_auth(&mut self, output: &AuthOutput, settings: &Settings) -> Result<(), Failure> {
        let printed = crate::print::users::render(output, settings.style.format);
        let unsupported = || Failure::Usage("fields not supported as output format".to_owned());
        self.out.write_all(&printed.ok_or_else(unsupported)?)?;
        Ok(self.out.flush()?)
    }
}
