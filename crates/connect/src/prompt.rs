//! Asks for a password on the terminal, without showing it.

use std::io::{self, BufRead as _, Write as _};

use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};

use crate::Failure;

/// Hides what is typed until it is dropped.
struct Hidden(Option<Termios>);

impl Hidden {
    /// Input that is no terminal shows nothing anyway.
    fn begin() -> Self {
        let before = tcgetattr(io::stdin()).ok();
        if let Some(mut hidden) = before.clone() {
            hidden.local_modes.remove(LocalModes::ECHO);
            // If it fails, the password is seen by whoever sits there, who knows it.
            let _ = tcsetattr(io::stdin(), OptionalActions::Now, &hidden);
        }
        Self(before)
    }
}

impl Drop for Hidden {
    fn drop(&mut self) {
        if let Some(before) = &self.0 {
            let _ = tcsetattr(io::stdin(), OptionalActions::Now, before);
        }
    }
}

/// One line that is not shown. The question goes where it does not mix with answers.
pub fn password(question: &str) -> Result<String, Failure> {
    let mut screen = io::stderr();
    write!(screen, "{question}")?;
    screen.flush()?;
    let mut line = String::new();
    {
        let _hidden = Hidden::begin();
        io::stdin().lock().read_line(&mut line)?;
    }
    writeln!(screen)?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}

/// A new password, typed twice.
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
