//! `skein plugin remove`: deletes a Plugin.
//!
//! Its module stays for a rollback. The leader deletes it when no kept version names it.

use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::{CommandError, DiagnosticLine};
use cli_base::output::Output;
use control_api::change;
use proxy_config::{Reference, ResourceId};

use super::stored;
use crate::selector::reference_to;
use crate::submit::{self, ChangeFlags};

/// Remove a plugin that no filter uses
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein plugin remove greet")]
pub struct Remove {
    /// Plugin name, or NAMESPACE/NAME
    name: Reference,
    #[command(flatten)]
    change: ChangeFlags,
}

impl MeshCommand for Remove {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let id = stored::id(&self.name, session)?;
        let request = change::ApplyRequest {
            deletes: vec![reference_to(&id)],
            ..self.change.request()
        };
        let report = submit::send(
            session,
            &self.change.submission(request),
            &self.change,
            output,
        )
        .await;
        let report = report.map_err(|error| explain_use(&id, error))?;
        if report.is_empty() {
            return Err(CommandError::not_found(format!(
                "no {id}; run `skein plugin list` to see all plugins"
            )));
        }
        self.change.finish(report, session, output).await
    }
}

/// The leader reports each reference as unresolved, as it would be after the removal. Only its
/// position helps here.
fn explain_use(id: &ResourceId, mut error: CommandError) -> CommandError {
    for DiagnosticLine { text, referrer, .. } in &mut error.diagnostics {
        if let Some(referrer) = referrer {
            text.clone_from(referrer);
            error.message = format!("{id} is in use; remove these filters first");
        }
    }
    error
}
