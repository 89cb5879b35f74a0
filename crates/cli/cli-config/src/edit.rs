//! `skein config edit`: changes resources in an editor.
//!
//! Only what the user changed is sent, so a concurrent change to another resource survives.

use std::collections::BTreeMap;

use bytes::Bytes;
use cli_base::client::changes;
use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::{CommandError, DiagnosticLine, ErrorKind};
use cli_base::output::Output;
use control_api::change;
use proxy_config::{Resource, ResourceId, parse_value};

use crate::documents::{Inputs, document};
use crate::editor::Draft;
use crate::report::ApplyReport;
use crate::selector::{Label, Selector, reference_to};
use crate::submit::{self, ChangeFlags};
use crate::{manifest, resources};

const INSTRUCTIONS: &str = "\
# Save and exit to apply. Removing a document deletes its resource.
# To cancel, exit without saving, or save an empty file.
";

/// Change resources in an editor
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein config edit                        # the whole config
  skein config edit VirtualHost shop
  skein config edit Cluster/api --rollout -m 'Add an endpoint'

The editor is $VISUAL, $EDITOR or vi. If the change is invalid, or someone else has changed one of
the same resources in the meantime, nothing is applied, and the error names a file with your text.")]
pub struct Edit {
    /// Edit only resources of this kind, or only KIND/NAME
    kind: Option<Label>,
    /// Edit only the resource with this name
    name: Option<String>,
    #[command(flatten)]
    change: ChangeFlags,
}

/// Stored resources by key.
type Stored = BTreeMap<String, Bytes>;

impl MeshCommand for Edit {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let shown = self.select(session).await?;
        let values = shown.values().map(|json| manifest::parse(json));
        let values = values.collect::<Result<Vec<_>, _>>()?;
        let draft = Draft::create(format!("{INSTRUCTIONS}{}", manifest::stream(&values)))?;
        let edited = draft.edit().await;
        let has_edits = draft.has_edits();
        let result = match edited {
            Ok(()) if has_edits => self.apply(&draft, &shown, session, output).await,
            Ok(()) => show_no_change(session, output).await,
            Err(error) => Err(error),
        };
        match result {
            Err(mut error) if has_edits && error.kind != ErrorKind::OutputClosed => {
                error.message += &format!("; your text is in {}", draft.path().display());
                Err(error)
            }
            result => {
                draft.discard();
                result
            }
        }
    }
}

impl Edit {
    /// Reads the resources that the arguments select.
    async fn select(&self, session: &Session) -> Result<Stored, CommandError> {
        let mut stored = read(session).await?;
        match self.kind.clone() {
            None => {}
            Some(Label { kind, path: None }) if self.name.is_none() => {
                stored.retain(|key, _| ResourceId::from_key(key).is_some_and(|id| id.kind == kind));
            }
            Some(kind) => {
                let name = self.name.clone();
                let reference = Selector { kind, name }.reference(session)?;
                let selected = resources::key(&reference);
                stored.retain(|key, _| *key == selected);
                if stored.is_empty() {
                    return Err(resources::not_found(&reference));
                }
            }
        }
        Ok(stored)
    }

    async fn apply(
        &self,
        draft: &Draft,
        shown: &Stored,
        session: &Session,
        output: &mut Output<'_>,
    ) -> Result<(), CommandError> {
        let loaded = Inputs::new(vec![draft.path()]).load(session.namespace())?;
        let edits = Edits::between(shown, &loaded.resources);
        let report = edits.commit(&self.change, shown, session, output).await;
        let mut report = report.map_err(|error| loaded.locate(error))?;
        loaded.complete_warnings(&mut report.warnings);
        self.change.finish(report, session, output).await
    }
}

/// Reports an empty change, so that a cancelled edit has the same output as any other.
async fn show_no_change(session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
    let (request, flags) = (change::SubmitRequest::default(), ChangeFlags::default());
    let report = submit::send(session, &request, &flags, output).await?;
    output.show(&report)
}

async fn read(session: &Session) -> Result<Stored, CommandError> {
    let kvs = resources::read_all(session).await?.kvs.into_iter();
    let by_key = kvs.map(|kv| (String::from_utf8_lossy(&kv.key).into_owned(), kv.value));
    Ok(by_key.collect())
}

/// What the user changed.
struct Edits<'a> {
    written: Vec<&'a Resource>,
    removed: Vec<ResourceId>,
}

impl<'a> Edits<'a> {
    fn between(shown: &Stored, edited: &'a [Resource]) -> Self {
        let mut missing = shown.clone();
        let is_written = |resource: &&Resource| {
            let key = resource.key();
            let before = missing.remove(&key);
            before.is_none_or(|json| parse_value(&key, &json).ok().as_ref() != Some(*resource))
        };
        let written = edited.iter().filter(is_written).collect();
        let removed = missing.keys().filter_map(|key| ResourceId::from_key(key));
        Self {
            written,
            removed: removed.collect(),
        }
    }

    /// Commits the edits, unless one of their resources is no longer as it was `shown`.
    async fn commit(
        &self,
        flags: &ChangeFlags,
        shown: &Stored,
        session: &Session,
        output: &mut Output<'_>,
    ) -> Result<ApplyReport, CommandError> {
        let mut request = flags.request();
        // The user has seen each owner, so a changed or missing one is intended.
        request.take_over = true;
        request.documents = self.written.iter().copied().map(document).collect();
        request.deletes = self.removed.iter().map(reference_to).collect();
        // The revision is read first, so the write fails if anything changes after the comparison.
        let mut dry_run = request.clone();
        dry_run.options.get_or_insert_default().dry_run = true;
        let plan = changes::apply(session, &dry_run).await?.result;
        let conflicts = self.conflicts(shown, &read(session).await?);
        if !conflicts.is_empty() {
            let message = "the edit would overwrite another change; nothing was changed";
            return Err(CommandError {
                diagnostics: conflicts,
                ..CommandError::new(ErrorKind::Refused, message)
            });
        }
        let options = request.options.get_or_insert_default();
        options.expected_config_revision = Some(plan.unwrap_or_default().config_revision);
        submit::send(session, &flags.submission(request), flags, output).await
    }

    fn conflicts(&self, shown: &Stored, current: &Stored) -> Vec<DiagnosticLine> {
        let written = self.written.iter().map(|resource| resource.id());
        let conflict = |id: ResourceId| {
            let problem = match (shown.get(&id.key()), current.get(&id.key())) {
                (before, now) if before == now => return None,
                (None, _) => "it already exists",
                (_, None) => "it was deleted while you were editing",
                _ => "it was changed while you were editing",
            };
            let text = format!("{id}: {problem}; see `skein config history`, and edit again");
            Some(DiagnosticLine::from_text(text))
        };
        let all = written.chain(self.removed.iter().cloned());
        all.filter_map(conflict).collect()
    }
}

#[cfg(test)]
mod tests {
    use proxy_config::parse_documents;

    use super::*;

    /// Clusters, each given as `NAME:PORT`.
    fn clusters(list: &str) -> Vec<Resource> {
        let document = |entry: &str| {
            let (name, port) = entry.split_once(':').unwrap();
            format!("---\nkind: Cluster\nname: {name}\nendpoints: [\"10.0.0.1:{port}\"]\n")
        };
        parse_documents("test", &list.split(' ').map(document).collect::<String>()).unwrap()
    }

    fn stored(list: &str) -> Stored {
        let entry = |resource: &Resource| (resource.key(), resource.canonical_json().into());
        clusters(list).iter().map(entry).collect()
    }

    #[test]
    fn only_a_change_to_an_edited_resource_is_a_conflict() {
        let shown = stored("same:1 edited:1 removed:1");
        let edited = clusters("same:1 edited:2 new:1");
        let edits = Edits::between(&shown, &edited);
        assert_eq!(edits.written, [&edited[1], &edited[2]]);
        let conflicts = |current: &str| -> Vec<String> {
            let lines = edits.conflicts(&shown, &stored(current)).into_iter();
            let problem = |line: DiagnosticLine| line.text.split(';').next().unwrap().to_owned();
            lines.map(problem).collect()
        };
        assert!(conflicts("same:9 edited:1 removed:1 other:1").is_empty());
        assert_eq!(
            conflicts("same:1 removed:9 new:1"),
            [
                "Cluster/edited: it was deleted while you were editing",
                "Cluster/new: it already exists",
                "Cluster/removed: it was changed while you were editing",
            ]
        );
    }
}
