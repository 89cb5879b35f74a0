//! `skein config get`, `list`, `delete` and `export`.
//!
//! Resources are read by key and not decoded, so those written by a newer release are shown
//! unchanged.

use std::io::{self, Write};
use std::path::PathBuf;

use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::CommandError;
use cli_base::output::table::Table;
use cli_base::output::{Output, Report, StyledReport, TextWriter};
use control_api::{change, v1};
use model::CONFIG_PREFIX;
use proxy_config::Kind;
use serde::Serialize;
use serde_json::Value;
use store_api::etcdserverpb::{RangeRequest, RangeResponse};
use store_api::mvccpb::KeyValue;
use store_client::prefix_end;

use crate::changes::deleted_settings_warnings;
use crate::documents::Inputs;
use crate::manifest;
use crate::selector::{Selector, reference_to};
use crate::submit::{self, ChangeFlags};

/// Print one resource as YAML
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein config get VirtualHost shop
  skein config get Cluster/api
  skein config get cluster api --namespace team-a -o json

`skein apply -f -` accepts every format. `-o yaml` and `-o json` include the resource's
`mod_revision`, for `skein apply --if-revision`.")]
pub struct Get {
    #[command(flatten)]
    selector: Selector,
}

/// List resources
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein config list
  skein config list cluster --namespace team-a")]
pub struct List {
    /// List only resources of this kind
    kind: Option<Kind>,
}

/// Delete resources that no other resource references
#[derive(Debug, clap::Args)]
#[command(override_usage = "\
skein config delete [OPTIONS] <KIND> [NAME]
       skein config delete [OPTIONS] --file <FILE|DIR|->")]
#[command(after_help = "\
Examples:
  skein config delete Cluster api
  skein config delete -f shop.yaml")]
pub struct Delete {
    #[command(flatten)]
    selector: Option<Selector>,
    /// Delete the resources that this input of `skein apply` defines, in one transaction; repeatable
    #[arg(short = 'f', long = "file", value_name = "FILE|DIR|-", conflicts_with_all = ["kind", "name"])]
    files: Vec<PathBuf>,
    #[command(flatten)]
    change: ChangeFlags,
}

/// Print all resources as YAML, in a form that `skein apply` accepts
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein config export > mesh.yaml
  skein config export --namespace team-a > team-a.yaml")]
pub struct Export {}

pub(crate) fn not_found(reference: &v1::ResourceRef) -> CommandError {
    let label = manifest::label(&reference.kind, &reference.namespace, &reference.name);
    CommandError::not_found(format!(
        "no {label}; run `skein config list` to see all resources"
    ))
}

pub(crate) fn key(reference: &v1::ResourceRef) -> String {
    let v1::ResourceRef {
        kind,
        namespace,
        name,
    } = reference;
    format!("{CONFIG_PREFIX}{namespace}/{kind}/{name}")
}

/// Reads the resources of the selected namespace, or of all namespaces.
pub(crate) async fn read_all(session: &Session) -> Result<RangeResponse, CommandError> {
    read_namespace(session, session.namespace(), 0).await
}

/// Reads these namespaces, all at one revision.
pub(crate) async fn read_namespaces(
    session: &Session,
    namespaces: impl IntoIterator<Item = &str>,
) -> Result<RangeResponse, CommandError> {
    let mut all = RangeResponse::default();
    for namespace in namespaces {
        let mut part = read_namespace(session, Some(namespace), revision(&all)).await?;
        all.kvs.append(&mut part.kvs);
        all.header = all.header.or(part.header);
    }
    Ok(all)
}

/// Reads one namespace or all at a store revision; 0 is the current one.
pub(crate) async fn read_namespace(
    session: &Session,
    namespace: Option<&str>,
    revision: i64,
) -> Result<RangeResponse, CommandError> {
    let prefix = match namespace {
        Some(namespace) => format!("{CONFIG_PREFIX}{namespace}/"),
        None => CONFIG_PREFIX.to_owned(),
    };
    let range_end = prefix_end(prefix.as_bytes());
    let request = RangeRequest {
        key: prefix.clone().into(),
        range_end,
        revision,
        ..Default::default()
    };
    read(session, request, &format!("the prefix {prefix}")).await
}

/// Reads config. A denial names the `keys`, which etcd's error does not.
pub(crate) async fn read(
    session: &Session,
    request: RangeRequest,
    keys: &str,
) -> Result<RangeResponse, CommandError> {
    session.store().range(request).await.map_err(|error| {
        if error.to_string() != store_api::errors::permission_denied().message() {
            return error.into();
        }
        CommandError::failed(format!(
            "{error}: this command needs `read` on {keys}; select your own namespace with \
             --namespace, or ask an administrator"
        ))
    })
}

pub(crate) fn revision(response: &RangeResponse) -> i64 {
    response.header.as_ref().map_or(0, |header| header.revision)
}

impl MeshCommand for Get {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let reference = self.selector.reference(session)?;
        let request = RangeRequest {
            key: key(&reference).into(),
            ..Default::default()
        };
        let response = read(session, request, &key(&reference)).await?;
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
        let (deletes, omissions) = if let Some(selector) = self.selector {
            (vec![selector.reference(session)?], Vec::new())
        } else {
            let loaded = Inputs::new(self.files).load_for_deletion(session.namespace())?;
            let ids = Vec::from_iter(loaded.resources.iter().map(proxy_config::Resource::id));
            // As with a name: the flag must not seem to limit a deletion that reaches further.
            if let Some(requested) = session.namespace()
                && let Some(other) = ids.iter().find(|id| &*id.name.namespace != requested)
            {
                return Err(CommandError::usage(format!(
                    "{other} conflicts with `--namespace {requested}`; nothing was deleted; remove \
                     it from the input, or omit the flag"
                )));
            }
            (ids.iter().map(reference_to).collect(), loaded.omissions)
        };
        let missing = match &deletes[..] {
            [only] => not_found(only),
            _ => CommandError::not_found(
                "none of these resources exists; run `skein config list` to see all resources",
            ),
        };
        let request = change::ApplyRequest {
            deletes,
            ..self.change.request()
        };
        let request = self.change.submission(request);
        let mut report = submit::send(session, &request, &self.change, output).await?;
        report.warnings.extend(omissions);
        let losses = deleted_settings_warnings(&report.changes);
        report.warnings.extend(losses);
        if report.is_empty() {
            Err(missing)
        } else {
            self.change.finish(report, session, output).await
        }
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

    fn yaml(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "# mod_revision: {}", self.entry.mod_revision)?;
        Report::text(self, out)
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

impl StyledReport for ListReport {
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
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

    fn yaml(&self, out: &mut dyn Write) -> io::Result<()> {
        Report::text(self, out)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use cli_base::output::rendered;
    use proxy_config::{Resource, parse_documents};
    use serde_json::json;
    use store_api::etcdserverpb::ResponseHeader;

    use super::*;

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

    pub(crate) fn stored(resources: &[Resource]) -> RangeResponse {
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
}
