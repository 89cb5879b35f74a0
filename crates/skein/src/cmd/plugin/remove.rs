//! `skein plugin remove`: deletes a Plugin, and its module unless another Plugin names it.

use control_api::v1;
use proxy_config::{ModuleId, Reference, ResourceId};
use store_api::etcdserverpb::DeleteRangeRequest;
use store_client::{ClientError, prefix_end};

use super::stored;
use crate::client::session::{MeshCommand, Session};
use crate::cmd::config::apply::{self, Mode};
use crate::error::{CommandError, DiagnosticLine, ErrorKind};
use crate::output::Output;

/// Remove a plugin that no filter uses
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein plugin remove greet")]
pub(crate) struct Remove {
    /// Plugin name, or NAMESPACE/NAME
    name: Reference,
}

impl MeshCommand for Remove {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let id = stored::id(&self.name, session)?;
        let plugin = stored::read(session, &id).await?;
        let request = v1::ApplyRequest {
            deletes: vec![v1::ResourceRef {
                kind: id.kind.to_string(),
                namespace: id.name.namespace.to_string(),
                name: id.name.name.to_string(),
            }],
            ..Default::default()
        };
        let report = apply::send(session, request, Mode::Applied).await;
        let report = report.map_err(|error| match error.kind {
            ErrorKind::Refused => in_use(&id, error),
            _ => error,
        })?;
        if report.is_empty() {
            return Err(CommandError::not_found(format!(
                "no {id}; run `skein plugin list` to see all plugins"
            )));
        }
        if let Some(module) = plugin.and_then(|plugin| plugin.module()) {
            delete_module(session, &module, output).await;
        }
        output.show(&report)
    }
}

/// The leader reports each reference as unresolved, as it would be after the removal. Only its
/// position helps here.
fn in_use(id: &ResourceId, mut refusal: CommandError) -> CommandError {
    for DiagnosticLine { text, .. } in &mut refusal.diagnostics {
        if let Some(end) = text.find(": there is no Plugin") {
            text.truncate(end);
        }
    }
    refusal.message = format!("{id} is in use; remove these filters first");
    refusal
}

/// A failure does not fail the command, because the leader eventually deletes unused modules.
async fn delete_module(session: &Session, module: &ModuleId, output: &mut Output<'_>) {
    let request = DeleteRangeRequest {
        key: module.prefix().into(),
        range_end: prefix_end(module.prefix().as_bytes()),
        ..Default::default()
    };
    match session.store().delete_range(request).await {
        // If it is refused, another Plugin names the module.
        Ok(_) | Err(ClientError::Refused { .. }) => {}
        Err(error) => output.note(&format!("the module will be deleted later: {error}")),
    }
}
