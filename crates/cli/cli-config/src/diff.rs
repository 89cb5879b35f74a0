//! `skein config diff`. It compares files with the stored config here, so it needs no write access.
//! Only a server can compare the plain values of Secrets.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::path::PathBuf;

use cli_base::client::changes;
use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::{CommandError, DiagnosticLine, ErrorKind};
use cli_base::output::{Output, StyledReport, TextWriter};
use control_api::change;
use model::CONFIG_PREFIX;
use proxy_config::resource::Spec;
use proxy_config::{Kind, Name, Resource, ResourceId, parse_value};
use serde::Serialize;
use store_api::etcdserverpb::RangeResponse;

use crate::changes::{Change, Summary};
use crate::documents::{Inputs, document};
use crate::report::write_warnings;
use crate::resources::{read_namespace, read_namespaces, revision};
use crate::selector::reference_to;
use crate::{history, manifest};

/// Compare two versions, or documents with the stored config
#[derive(Debug, Default, clap::Args)]
#[command(after_help = "\
Examples:
  skein config diff 7 9
  skein config diff 7            # from version 7 to the current config
  skein config diff -f config/
  skein config diff -f config/ --owner shop --prune --exit-code    # exits with 5 on drift

To also validate the documents against the rest of the config, use `skein apply --dry-run`.")]
pub struct Diff {
    /// The version to compare from
    #[arg(required_unless_present = "files", conflicts_with_all = ["files", "owner", "prune"])]
    from: Option<u64>,
    /// The version to compare to [default: the current config]
    to: Option<u64>,
    /// YAML or JSON file, directory or `-` for standard input, as for `skein apply`; repeatable
    #[arg(short = 'f', long = "file", value_name = "FILE|DIR|-")]
    files: Vec<PathBuf>,
    /// Expect NAME as the owner of these resources, and limit --prune to that owner
    #[arg(long, value_name = "NAME")]
    owner: Option<Name>,
    /// Also show stored resources that are not in the input, as deleted; with --namespace, only
    /// there
    #[arg(long)]
    prune: bool,
    /// Exit with 5 if there is a difference; no error has that code
    #[arg(long)]
    exit_code: bool,
}

impl MeshCommand for Diff {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let (differs, shown) = if let Some(from) = self.from {
            let report = history::diff(session, change::DiffRequest { from, to: self.to }).await?;
            (report.differs(), output.show(&report))
        } else {
            let report = self.compare_files(session).await?;
            (
                report.changes.iter().any(Change::has_effect),
                output.show(&report),
            )
        };
        // A closed output must not hide a difference from the exit code.
        let has_failed = shown
            .as_ref()
            .is_err_and(|it| it.kind != ErrorKind::OutputClosed);
        match self.exit_code && differs && !has_failed {
            true => Err(CommandError::new(ErrorKind::Differs, "the configs differ")),
            false => shown,
        }
    }
}

impl Diff {
    async fn compare_files(&self, session: &Session) -> Result<DiffReport, CommandError> {
        let loaded = Inputs::new(self.files.clone()).load(session.namespace())?;
        let stored = self.read(session, &loaded.resources).await?;
        let changes = self.changes(&stored, &loaded.resources, session.namespace());
        let mut changes = changes.map_err(|error| loaded.locate(error))?;
        for (resource, change) in loaded.resources.iter().zip(&mut changes) {
            if let Spec::Secret(spec) = &resource.spec
                && spec.values.values().any(|it| it.plain().is_some())
                && change.versions::<()>().count() == 2
                && let Some(compared) = self.compare_on_server(session, resource).await?
            {
                *change = compared;
            }
        }
        Ok(DiffReport {
            revision: revision(&stored),
            summary: Summary::count(&changes),
            changes,
            warnings: loaded.omissions,
        })
    }

    /// The result of a dry run for `secret` alone. `None` if that is refused or denied, which happens
    /// only to a Secret that changes.
    async fn compare_on_server(
        &self,
        session: &Session,
        secret: &Resource,
    ) -> Result<Option<Change>, CommandError> {
        let owner = self.owner.as_ref().or(secret.metadata.owner.as_ref());
        let mut request = change::ApplyRequest {
            documents: vec![document(secret)],
            owner: owner.map(Name::to_string).unwrap_or_default(),
            take_over: owner.is_some(),
            ..Default::default()
        };
        request.options.get_or_insert_default().dry_run = true;
        match changes::apply(session, &request).await {
            Ok(it) => Ok(Change::all_from_proto(it.result.unwrap_or_default().changes)?.pop()),
            Err(it) if it.kind == ErrorKind::Refused || it.is_denied => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Reads only the namespaces that the comparison needs, all at one revision.
    async fn read(
        &self,
        session: &Session,
        wanted: &[Resource],
    ) -> Result<RangeResponse, CommandError> {
        if self.prune && session.namespace().is_none() {
            return read_namespace(session, None, 0).await;
        }
        let namespaces = wanted.iter().map(|it| it.metadata.namespace.as_str());
        let namespaces: BTreeSet<_> = namespaces.chain(session.namespace()).collect();
        read_namespaces(session, namespaces).await
    }

    fn changes(
        &self,
        stored: &RangeResponse,
        wanted: &[Resource],
        namespace: Option<&str>,
    ) -> Result<Vec<Change>, CommandError> {
        let stored = stored.kvs.iter();
        let mut stored: BTreeMap<_, &[u8]> = stored
            .map(|kv| (String::from_utf8_lossy(&kv.key).into_owned(), &*kv.value))
            .collect();
        let mut changes = Vec::new();
        for resource in wanted {
            let before = stored.remove(&resource.key());
            let after = self.as_stored(resource, before)?.redacted_json();
            changes.push(Change::between(
                reference_to(&resource.id()),
                before,
                Some(&after),
            )?);
        }
        let prefix = namespace
            .map(|it| format!("{CONFIG_PREFIX}{it}/"))
            .unwrap_or_default();
        stored.retain(|key, value| {
            self.prune
                && key.starts_with(&prefix)
                && (self.owner.is_none() || owner_of(value) == self.owner)
        });
        for (key, before) in stored {
            let id = ResourceId::from_key(&key).ok_or_else(|| {
                CommandError::failed(format!("{key} has an unknown kind; upgrade this command"))
            })?;
            let rest = kept_of_deleted(&id, before).map(|it| it.redacted_json());
            let after = rest.as_deref();
            changes.push(Change::between(reference_to(&id), Some(before), after)?);
        }
        Ok(changes)
    }

    /// The resource as `apply` would store it over `before`. A private key counts as unchanged if
    /// the stored Secret has the same certificate.
    fn as_stored(
        &self,
        resource: &Resource,
        before: Option<&[u8]>,
    ) -> Result<Resource, CommandError> {
        let owner = match (&resource.metadata.owner, &self.owner) {
            (Some(named), Some(owner)) if named != owner => {
                let text = format!(
                    "{}: owner: the document names `{named}`, but --owner is `{owner}`; remove \
                     one of them",
                    resource.id()
                );
                return Err(CommandError::invalid_lines(vec![
                    DiagnosticLine::from_text(text),
                ]));
            }
            (Some(owner), _) | (_, Some(owner)) => Some(owner.clone()),
            (None, None) => before.and_then(owner_of),
        };
        let resource = resource
            .clone()
            .with_owner(owner)
            .with_fault_starts_of(before);
        let stored = || parse_value(&resource.key(), before?).ok();
        Ok(match resource.kind() {
            Kind::Secret => match stored() {
                Some(secret) => resource.with_key_of(&secret).with_values_of(&secret),
                None => resource,
            },
            Kind::Defaults | Kind::Cluster | Kind::Service => match stored() {
                Some(stored) => resource.keeping(&stored),
                None => resource,
            },
            _ => resource,
        })
    }
}

/// Deleting the Defaults leaves what a write would keep, such as the restricted namespaces.
fn kept_of_deleted(id: &ResourceId, stored: &[u8]) -> Option<Resource> {
    let defaults = (id.kind == Kind::Defaults).then(|| parse_value(&id.key(), stored));
    let rest = Resource::empty_defaults().keeping(&defaults?.ok()?);
    (rest != Resource::empty_defaults()).then_some(rest)
}

fn owner_of(stored: &[u8]) -> Option<Name> {
    manifest::parse(stored).ok()?["owner"]
        .as_str()?
        .parse()
        .ok()
}

/// The result of `config diff` for files.
#[derive(Debug, Serialize)]
struct DiffReport {
    revision: i64,
    summary: Summary,
    changes: Vec<Change>,
    warnings: Vec<DiagnosticLine>,
}

impl StyledReport for DiffReport {
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        for change in &self.changes {
            change.write_diff(out)?;
        }
        write_warnings(&self.warnings, out)?;
        writeln!(out, "{}", self.summary.line())
    }
}

#[cfg(test)]
mod tests {
    use proxy_config::parse_documents;

    use super::*;
    use crate::resources::tests::stored;

    fn clusters(fields: &[&str]) -> Vec<Resource> {
        let documents = fields
            .iter()
            .map(|it| format!("- {{kind: Cluster, service: s, {it}}}\n"));
        parse_documents("test", &documents.collect::<String>()).unwrap()
    }

    #[test]
    fn the_owner_and_the_namespace_limit_what_is_pruned() {
        let stored = stored(&clusters(&[
            "name: kept, owner: git",
            "name: removed, owner: git",
            "name: manual",
            "name: other, owner: git, namespace: team",
        ]));
        let wanted = clusters(&["name: kept", "name: new"]);
        for (prune, owner, namespace, expected) in [
            (false, "", None, "1 created, 1 unchanged"),
            (true, "", None, "1 created, 1 unchanged, 3 deleted"),
            (true, "git", None, "1 created, 1 unchanged, 2 deleted"),
            (
                true,
                "git",
                Some("team"),
                "1 created, 1 unchanged, 1 deleted",
            ),
            (true, "ops", None, "1 created, 1 changed"),
        ] {
            let diff = Diff {
                prune,
                owner: owner.parse().ok(),
                ..Diff::default()
            };
            let changes = diff.changes(&stored, &wanted, namespace).unwrap();
            assert_eq!(Summary::count(&changes).line(), expected);
        }
    }
}
