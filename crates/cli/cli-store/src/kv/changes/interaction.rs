//! Waits for the user or for a file, while the session keeps its certificate fresh.

use std::io;
use std::path::Path;

use cli_base::client::session::Session;
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::{Output, StyledReport, escape};
use cli_base::prompt;

/// Shows `preview`, names the mesh, and fails unless the user agrees.
pub(super) async fn approve(
    preview: &impl StyledReport,
    session: &Session,
    question: &str,
) -> Result<(), CommandError> {
    if !prompt::is_interactive() {
        return Err(CommandError::usage(
            "there is no terminal to ask for confirmation, so nothing was changed; preview with \
             --dry-run, and confirm with --yes",
        ));
    }
    let shown = Output::preview().show(preview);
    shown.map_err(|error| CommandError::failed(error.message))?;
    let question = format!("Mesh: {}\n{question}", escape::inline(&session.mesh().name));
    blocking(move || prompt::confirm(&question)).await
}

pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, CommandError> + Send + 'static,
) -> Result<T, CommandError> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(|error| CommandError::failed(error.to_string()))?
}

pub(super) fn unreadable(path: &Path, error: &io::Error) -> CommandError {
    let kind = match error.kind() {
        io::ErrorKind::NotFound => ErrorKind::NotFound,
        _ => ErrorKind::Failed,
    };
    CommandError::new(kind, format!("cannot read {}: {error}", path.display()))
}

/// The error for a file whose content cannot be used.
pub(super) fn invalid(path: &Path, problem: &str) -> CommandError {
    CommandError::new(ErrorKind::Refused, format!("{}: {problem}", path.display()))
}
