//! Asks before something is done that can't be undone: at a terminal only, and never in a script.

use std::io::{self, IsTerminal as _, Write as _};

use types::Code;

use super::{CliError, Exit};

/// Returns if somebody agrees: by `--yes`, or by typing it.
pub(super) fn confirm(yes: bool, question: &str) -> Result<(), CliError> {
    if yes {
        return Ok(());
    }
    let refused = |message: &str| {
        CliError::new(Code::InvalidRequest, message)
            .with_cause("It can't be undone, and nobody has agreed to it.")
            .with_remedy("run the same command with --yes")
            .with_exit(Exit::Refused)
    };
    match prompt(&format!("{question} Type yes:"))?.as_deref() {
        Some("yes") => Ok(()),
        Some(_) => Err(refused("nothing was changed")),
        None => Err(refused("nothing was changed: --yes is missing")),
    }
}

/// Asks a question and returns the typed line. `None` if standard input is not a terminal.
pub(super) fn prompt(question: &str) -> io::Result<Option<String>> {
    if !io::stdin().is_terminal() {
        return Ok(None);
    }
    let mut stderr = io::stderr().lock();
    write!(stderr, "{question} ")?;
    stderr.flush()?;
    let mut typed = String::new();
    io::stdin().read_line(&mut typed)?;
    Ok(Some(typed.trim().to_owned()))
}
