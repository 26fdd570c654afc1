//! Confirmation prompts for irreversible operations. The prompt appears only on a terminal, so a
//! script never blocks waiting for input.

use std::io::{self, IsTerminal as _, Write as _};

use types::Code;

use super::{CliError, Exit};

/// Returns `Ok` if `--yes` was passed or the user types "yes" at the prompt.
pub(super) fn confirm(yes: bool, question: &str) -> Result<(), CliError> {
    if yes {
        return Ok(());
    }
    let rejected = |message: &str| {
        CliError::new(Code::InvalidRequest, message)
            .with_cause("The operation cannot be undone and was not confirmed.")
            .with_remedy("rerun the command with --yes")
            .with_exit(Exit::Refused)
    };

    match prompt(&format!("{question} Type yes to confirm:"))?.as_deref() {
        Some("yes") => Ok(()),
        Some(_) => Err(rejected("aborted; nothing was changed")),
        None => Err(rejected(
            "nothing was changed: --yes is required when standard input is not a terminal",
        )),
    }
}

/// Prints a question and returns the line that the user types. Returns `None` if standard input is
/// not a terminal.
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
