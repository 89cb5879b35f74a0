//! `skein config get`, `list`, `delete`, `diff` and `export`.
//!
//! Resources are read by key and not decoded, so those written by a newer release are shown
//! unchanged.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::PathBuf;

use control_api::{change, v1};
use model::CONFIG_PREFIX;
use proxy_config::{Kind, Resource, parse_value};
use serde::Serialize;
use serde_json::Value;
use store_api::etcdserverpb::{RangeRequest, RangeResponse};
use store_api::mvccpb::KeyValue;
use store_client::prefix_end;

use crate::client::session::{MeshCommand, Session};
use crate::cmd::config::changes::{Change, Summary};
use crate::cmd::config::documents::Inputs;
use crate::cmd::config::selector::{Selector, reference_to};
use crate::cmd::config::submit::{self, ChangeFlags};
use crate::cmd::config::{history, manifest};
use crate::error::CommandError;
use crate::output::table::Table;
use crate::output::{Output, Report};

/// Print one resource as YAML
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein config get VirtualHost shop
  skein config get Cluster/api
  skein config get cluster api --namespace team-a -o json")]
pub(crate) struct Get {
    #[command(flatten)]
    selector: Selector,
}

/// List resources
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein config list
  skein config list cluster --namespace team-a")]
pub(crate) struct List {
    /// List only resources of this kind
    kind: Option<Kind>,
}

/// Delete a resource that no other resource references
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein config delete Cluster api")]
pub(crate) struct Delete {
    #[command(flatten)]
    selector: Selector,
    #[command(flatten)]
    change: ChangeFlags,
}

/// Compare two versions, or documents with the stored config
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein config diff 7 9
  skein config diff 7            # from version 7 to the current config
  skein config diff -f config/

To also validate the documents against the rest of the config, use `skein apply --dry-run`.")]
pub(crate) struct Diff {
    /// The version to compare from
    #[arg(required_unless_present = "files", conflicts_with = "files")]
    from: Option<u64>,
    /// The version to compare to [default: the current config]
    to: Option<u64>,
    /// YAML or JSON file, directory or `-` for standard input, as for `skein apply`; repeatable
    #[arg(short = 'f', long = "file", value_name = "FILE|DIR|-")]
    files: Vec<PathBuf>,
}

/// Print all resources as YAML, in a form that `skein apply` accepts
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein config export > mesh.yaml
  skein config export --namespace team-a > team-a.yaml")]
pub(crate) struct Export {}

pub(super) fn not_found(reference: &v1::ResourceRef) -> CommandError {
    let label = manifest::label(&reference.kind, &reference.namespace, &reference.name);
    CommandError::not_found(format!(
        "no {label}; run `skein config list` to see all resources"
    ))
}

pub(super) fn key(reference: &v1::ResourceRef) -> String {
    let v1::ResourceRef {
        kind,
        namespace,
        name,
    } = reference;
    format!("{CONFIG_PREFIX}{namespace}/{kind}/{name}")
}

/// Reads the resources of the selected namespace, or of all namespaces.
pub(crate) async fn read_all(session: &Session) -> Result<RangeResponse, CommandError> {
    let prefix = match session.namespace() {
        Some(namespace) => format!("{CONFIG_PREFIX}{namespace}/"),
        None => CONFIG_PREFIX.to_owned(),
    };
    let range_end = prefix_end(prefix.as_bytes());
    let request = RangeRequest {
        key: prefix.into(),
        range_end,
        ..Default::default()
    };
    Ok(session.store().range(request).await?)
}

fn revision(response: &RangeResponse) -> i64 {
    response.header.as_ref().map_or(0, |header| header.revision)
}

impl MeshCommand for Get {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let reference = self.selector.reference(session)?;
        let request = RangeRequest {
            key: key(&reference).into(),
            ..Default::default()
        };
        let response = session.store().range(request).await?;
        let Some(kv) = response.kvs.first() else {
            return Err(not_found(&reference));
        };
        output.show(&GetReport {
            entry: Entry::new(kv),
            resource: manifest::parse(&kv.value)?,
        })
    }
}

impl MeshCommand for List {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        output.show(&ListReport::new(&read_all(session).await?, self.kind))
    }
}

impl MeshCommand for Delete {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let reference = self.selector.reference(session)?;
        let missing = not_found(&reference);
        let request = change::ApplyRequest {
            deletes: vec![reference],
            ..self.change.request()
        };
        let report = submit::send(session, &request).await?;
        if report.is_empty() {
            Err(missing)
        } else {
            self.change.finish(report, session, output).await
        }
    }
}

impl MeshCommand for Diff {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        if let Some(from) = self.from {
            let request = change::DiffRequest { from, to: self.to };
            return history::diff(session, request, output).await;
        }
        let resources = Inputs::new(self.files).load(session.namespace())?.resources;
        let prefix_end = prefix_end(CONFIG_PREFIX.as_bytes());
        let request = RangeRequest {
            key: CONFIG_PREFIX.into(),
            range_end: prefix_end,
            ..Default::default()
        };
        output.show(&DiffReport::new(
            &session.store().range(request).await?,
            &resources,
        )?)
    }
}

impl MeshCommand for Export {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        output.show(&ExportReport::new(&read_all(session).await?)?)
    }
}

/// The key and revisions of a stored resource.
#[derive(Debug, Serialize)]
struct Entry {
    key: String,
    create_revision: i64,
    mod_revision: i64,
    version: i64,
}

impl Entry {
    fn new(kv: &KeyValue) -> Self {
        Self {
            key: String::from_utf8_lossy(&kv.key).into_owned(),
            create_revision: kv.create_revision,
            mod_revision: kv.mod_revision,
            version: kv.version,
        }
    }
}

/// The result of `config get`.
#[derive(Debug, Serialize)]
struct GetReport {
    #[serde(flatten)]
    entry: Entry,
    resource: Value,
}

impl Report for GetReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(manifest::yaml(&self.resource).as_bytes())
    }
}

/// The result of `config list`.
#[derive(Debug, Serialize)]
struct ListReport {
    revision: i64,
    resources: Vec<ListEntry>,
}

#[derive(Debug, Serialize)]
struct ListEntry {
    kind: String,
    namespace: String,
    name: String,
    #[serde(flatten)]
    entry: Entry,
}

impl ListReport {
    fn new(response: &RangeResponse, kind_filter: Option<Kind>) -> Self {
        let listed = |kv: &KeyValue| {
            let entry = Entry::new(kv);
            let mut parts = entry
                .key
                .strip_prefix(CONFIG_PREFIX)?
                .splitn(3, '/')
                .map(str::to_owned);
            let (namespace, kind, name) = (parts.next()?, parts.next()?, parts.next()?);
            let wanted = kind_filter.is_none_or(|only| kind == only.as_str());
            wanted.then_some(ListEntry {
                kind,
                namespace,
                name,
                entry,
            })
        };
        Self {
            revision: revision(response),
            resources: response.kvs.iter().filter_map(listed).collect(),
        }
    }
}

impl Report for ListReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut table = Table::new(&["NAMESPACE", "KIND", "NAME", "REVISION"]);
        for listed in &self.resources {
            table.row([
                listed.namespace.clone(),
                listed.kind.clone(),
                listed.name.clone(),
                listed.entry.mod_revision.to_string(),
            ]);
        }
        table.write(out)
    }
}

/// The result of `config diff`.
#[derive(Debug, Serialize)]
struct DiffReport {
    revision: i64,
    summary: Summary,
    changes: Vec<Change>,
}

impl DiffReport {
    fn new(response: &RangeResponse, resources: &[Resource]) -> Result<Self, CommandError> {
        let stored: BTreeMap<&[u8], &[u8]> = response
            .kvs
            .iter()
            .map(|kv| (&*kv.key, &*kv.value))
            .collect();
        let change = |resource: &Resource| {
            let reference = reference_to(&resource.id());
            let before = stored.get(resource.key().as_bytes()).copied();
            Change::between(reference, before, Some(&redacted_json(resource, before)))
        };
        let changes = resources
            .iter()
            .map(change)
            .collect::<Result<Vec<_>, _>>()?;
        Ok(Self {
            revision: revision(response),
            summary: Summary::count(&changes),
            changes,
        })
    }
}

/// Returns the resource as it would be stored, for comparison. Private keys are never shown; a key
/// counts as unchanged if the stored Secret has the same certificate.
fn redacted_json(resource: &Resource, before: Option<&[u8]>) -> Vec<u8> {
    let mut resource = resource.clone().with_fault_starts_of(before);
    // A document without an owner keeps the stored one.
    if resource.owner().is_none() {
        let before = before.and_then(|before| manifest::parse(before).ok());
        resource.metadata.owner = before.and_then(|it| it["owner"].as_str()?.parse().ok());
    }
    let before = before.filter(|_| resource.kind() == Kind::Secret);
    let before = before.and_then(|before| parse_value(&resource.key(), before).ok());
    match before {
        Some(before) => resource.with_key_of(&before).redacted_json(),
        None => resource.redacted_json(),
    }
}

impl Report for DiffReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        for change in &self.changes {
            change.write_diff(out)?;
        }
        writeln!(out, "{}", self.summary.line())
    }
}

/// The result of `config export`.
#[derive(Debug, Serialize)]
struct ExportReport {
    revision: i64,
    resources: Vec<Value>,
}

impl ExportReport {
    fn new(response: &RangeResponse) -> Result<Self, CommandError> {
        let resources = response.kvs.iter().map(|kv| manifest::parse(&kv.value));
        Ok(Self {
            revision: revision(response),
            resources: resources.collect::<Result<_, _>>()?,
        })
    }
}

impl Report for ExportReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(manifest::stream(&self.resources).as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use proxy_config::parse_documents;
    use serde_json::json;
    use store_api::etcdserverpb::ResponseHeader;

    use super::*;
    use crate::output::rendered;

    const DOCUMENTS: &str = "\
kind: Cluster
name: \"no\"
endpoints: [\"10.0.0.1:80\", { address: \"10.0.0.2:80\", weight: 2 }]
---
kind: Listener
namespace: team
name: edge
bind: \":8080\"
protocol: http
";

    fn documents() -> Vec<Resource> {
        parse_documents("test", DOCUMENTS).unwrap()
    }

    fn stored(resources: &[Resource]) -> RangeResponse {
        let kv = |resource: &Resource| KeyValue {
            key: resource.key().into(),
            value: resource.canonical_json().into(),
            create_revision: 3,
            mod_revision: 5,
            version: 2,
            lease: 0,
        };
        RangeResponse {
            header: Some(ResponseHeader {
                revision: 9,
                ..Default::default()
            }),
            kvs: resources.iter().map(kv).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn an_export_parses_back_to_the_same_resources() {
        let (text, json) = rendered(&ExportReport::new(&stored(&documents())).unwrap());
        assert_eq!(
            parse_documents("export", &text).unwrap(),
            documents(),
            "{text}"
        );
        assert_eq!(json["revision"], 9);
        assert_eq!(json["resources"][1]["bind"], ":8080");
    }

    #[test]
    fn a_list_is_filtered_by_kind() {
        let (text, json) = rendered(&ListReport::new(&stored(&documents()), None));
        let expected = "\
NAMESPACE  KIND      NAME  REVISION
default    Cluster   no    5
team       Listener  edge  5
";
        assert_eq!(text, expected);
        assert_eq!(
            json["resources"][1],
            json!({
                "kind": "Listener", "namespace": "team", "name": "edge",
                "key": "/skein/config/team/Listener/edge",
                "create_revision": 3, "mod_revision": 5, "version": 2,
            })
        );
        let only = ListReport::new(&stored(&documents()), Some(Kind::Cluster));
        assert_eq!(only.resources.len(), 1);
    }

    #[test]
    fn get_prints_the_resource_as_yaml() {
        let response = stored(&documents());
        let kv = &response.kvs[0];
        let report = GetReport {
            entry: Entry::new(kv),
            resource: manifest::parse(&kv.value).unwrap(),
        };
        let (text, json) = rendered(&report);
        assert!(text.starts_with("kind: Cluster\nname: \"no\"\n"), "{text}");
        assert_eq!(parse_documents("get", &text).unwrap(), documents()[..1]);
        assert_eq!(
            (&json["mod_revision"], &json["resource"]["name"]),
            (&json!(5), &json!("no"))
        );
    }

    #[test]
    fn a_diff_does_not_show_the_stored_owner_as_removed() {
        let owned = documents().remove(0).with_owner("git".parse().ok());
        let (text, _) = rendered(&DiffReport::new(&stored(&[owned]), &documents()[..1]).unwrap());
        assert_eq!(text, "unchanged  Cluster/no\n1 unchanged\n");
    }

    #[test]
    fn a_diff_ignores_resources_that_are_not_in_the_input() {
        let wanted = "\
kind: Cluster
name: \"no\"
endpoints: [\"10.0.0.1:80\"]
---
kind: Cluster
name: new
endpoints: [\"10.0.0.9:80\"]
";
        let wanted = parse_documents("test", wanted).unwrap();
        let (text, json) = rendered(&DiffReport::new(&stored(&documents()), &wanted).unwrap());
        assert!(text.starts_with("changed    Cluster/no\n"), "{text}");
        assert!(text.ends_with("1 created, 1 changed\n"), "{text}");
        assert_eq!(json["summary"]["deleted"], 0);
        assert_eq!(json["changes"][1]["before"], json!(null));
    }
}
