//! Password prompts. They are written to standard error, and read from standard input with echo disabled.
//!
//! `rpassword` is not used because it drops or interprets control characters, such as a tab, even in piped input.

use std::io::{self, BufRead as _, Write as _};
use std::mem::DropGuard;

use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};

use crate::{Failure, terminal};

/// Disables echo until the result is dropped. Has no effect if standard input is not a terminal.
fn disable_echo() -> Option<impl Sized> {
    // On failure the password is echoed, but only to the person who types it.
    let apply = |settings: Termios| {
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &settings);
    };
    let before = tcgetattr(io::stdin()).ok()?;
    let mut hidden = before.clone();
    hidden.local_modes.remove(LocalModes::ECHO);
    apply(hidden);
    Some(DropGuard::new(before, apply))
}

/// Reads one line without echo. The prompt goes to standard error, so that it does not mix with the output.
pub fn password(prompt: &str) -> Result<String, Failure> {
    let mut stderr = terminal::stderr();
    write!(stderr, "{prompt}")?;
    stderr.flush()?;
    let mut line = String::new();
    {
        let _guard = disable_echo();
        io::stdin().lock().read_line(&mut line)?;
    }
    writeln!(stderr)?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}

/// Prompts for a new password and its confirmation.
pub fn new_password(user: &str) -> Result<String, Failure> {
    let first = password(&format!("Password of {user}: "))?;
    if first.is_empty() {
        return Err(Failure::Usage("empty password".to_owned()));
    }
    let second = password(&format!("Type password of {user} again for confirmation: "))?;
    if first != second {
        return Err(Failure::Usage("given passwords are different".to_owned()));
    }
    Ok(first)
}
