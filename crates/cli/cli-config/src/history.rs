//! `skein config history`, `show`, and `diff` of two versions.

use std::io::{self, Write};

use cli_base::client::history;
use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::CommandError;
use cli_base::output::table::Table;
use cli_base::output::{Output, StyledReport, TextWriter, age, yaml};
use control_api::change::{self, Origin};
use control_api::v1;
use serde::{Serialize, Serializer};
use serde_json::Value;

use crate::changes::{Action, Change, Summary};
use crate::manifest;

/// List the versions of the config, newest first
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein config history
  skein config history -n 10 -o json
  skein config history --namespace shop
  skein config history --local --data-dir /var/lib/skein

`skein status` shows the number of the newest version. Piped output calls it the config revision.")]
pub struct History {
    /// List only the newest N versions
    #[arg(short = 'n', long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    limit: Option<u32>,
    /// List the versions in a node's data directory instead; needs no quorum and no running node
    #[arg(long, conflicts_with_all = ["limit", "context"])]
    pub local: bool,
}

/// Show who made a version, and what it changed
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein config show 7
  skein config show 7 --full > version-7.yaml")]
pub struct Show {
    /// The version [default: the newest]
    #[arg(id = "number", value_name = "VERSION")]
    version: Option<u64>,
    /// Print the whole config as of that version, without private keys
    #[arg(long)]
    full: bool,
}

impl MeshCommand for History {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let limit = self.limit.unwrap_or(0);
        let response = history::versions(session, change::HistoryRequest { limit }).await?;
        output.show(&HistoryReport {
            config_revision: response.config_revision,
            total: response.total,
            versions: response.versions.into_iter().map(Version::from).collect(),
        })
    }
}

impl MeshCommand for Show {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let Self { version, full } = self;
        let response = history::show(session, change::ShowRequest { version, full }).await?;
        let config = response.resources.iter().map(|json| manifest::parse(json));
        output.show(&ShowReport {
            config: full.then(|| config.collect()).transpose()?,
            version: response.version.unwrap_or_default().into(),
            difference: Difference::new(response.changes)?,
        })
    }
}

/// Compares two versions.
pub(crate) async fn diff(
    session: &Session,
    request: change::DiffRequest,
) -> Result<DiffReport, CommandError> {
    let response = history::diff(session, request).await?;
    Ok(DiffReport {
        from: request.from,
        to: response.to,
        difference: Difference::new(response.changes)?,
    })
}

/// One config change.
#[derive(Debug, Serialize)]
struct Version {
    version: u64,
    time_unix_seconds: u64,
    author: String,
    author_verified: bool,
    message: String,
    #[serde(serialize_with = "serialize_origin")]
    origin: Origin,
    restored_version: Option<u64>,
    reason: String,
    /// The first few of `resource_count`.
    resources: Vec<ChangedResource>,
    resource_count: u32,
}

#[derive(Debug, Serialize)]
struct ChangedResource {
    kind: String,
    namespace: String,
    name: String,
    action: Action,
}

impl From<change::Version> for Version {
    fn from(version: change::Version) -> Self {
        let resource = |change: v1::Change| {
            let action = change.action().into();
            let resource = change.resource.unwrap_or_default();
            ChangedResource {
                kind: resource.kind,
                namespace: resource.namespace,
                name: resource.name,
                action,
            }
        };
        let origin = version.origin();
        Self {
            version: version.number,
            time_unix_seconds: version.time_ms / 1000,
            author: version.author,
            author_verified: version.author_verified,
            message: version.message,
            origin,
            restored_version: matches!(origin, Origin::Rollback | Origin::Revert)
                .then_some(version.restored_version),
            reason: version.reason,
            resources: version.resources.into_iter().map(resource).collect(),
            resource_count: version.resource_count,
        }
    }
}

impl Version {
    fn author(&self) -> String {
        match (self.author.as_str(), self.author_verified) {
            ("", _) => "unknown".to_owned(),
            (author, true) => author.to_owned(),
            (author, false) => format!("{author} (unverified)"),
        }
    }

    /// How it was made; `None` for an ordinary write.
    fn origin(&self) -> Option<String> {
        let restored = self.restored_version.unwrap_or_default();
        let origin = match self.origin {
            Origin::Unspecified => return None,
            Origin::Staged => "staged".to_owned(),
            Origin::AllNow => "--all-now".to_owned(),
            Origin::Rollback => format!("rollback to {restored}"),
            Origin::Revert => format!("automatic revert to {restored}"),
        };
        Some(match self.reason.as_str() {
            "" => origin,
            reason => format!("{origin}: {reason}"),
        })
    }

    fn changes_cell(&self) -> String {
        let Some(first) = self.resources.first() else {
            return String::new();
        };
        let label = manifest::label(&first.kind, &first.namespace, &first.name);
        let action = first.action.as_str();
        match self.resource_count.saturating_sub(1) {
            0 => format!("{action} {label}"),
            more => format!("{action} {label} and {more} more"),
        }
    }

    fn message_cell(&self) -> String {
        let subject = self.message.lines().next().unwrap_or_default();
        match self.origin() {
            Some(origin) => format!("[{origin}] {subject}"),
            None => subject.to_owned(),
        }
    }

    /// Writes the fields, with `prefix` before each line.
    fn write_header(&self, prefix: &str, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "{prefix}version  {}", self.version)?;
        writeln!(
            out,
            "{prefix}time     {} UTC",
            age::utc(self.time_unix_seconds)
        )?;
        writeln!(out, "{prefix}author   {}", self.author())?;
        if let Some(origin) = self.origin() {
            writeln!(out, "{prefix}origin   {origin}")?;
        }
        for (index, line) in self.message.lines().enumerate() {
            let field = if index == 0 { "message" } else { "" };
            writeln!(out, "{prefix}{field:9}{line}")?;
        }
        Ok(())
    }
}

fn serialize_origin<S: Serializer>(origin: &Origin, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(match origin {
        Origin::Unspecified => "write",
        Origin::Staged => "staged",
        Origin::AllNow => "all_now",
        Origin::Rollback => "rollback",
        Origin::Revert => "revert",
    })
}

/// The result of `config history`.
#[derive(Debug, Serialize)]
struct HistoryReport {
    config_revision: u64,
    total: u32,
    versions: Vec<Version>,
}

impl StyledReport for HistoryReport {
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        let mut table = Table::new(&["VERSION", "TIME (UTC)", "AUTHOR", "CHANGES", "MESSAGE"]);
        for version in &self.versions {
            table.row([
                version.version.to_string(),
                age::utc(version.time_unix_seconds),
                version.author(),
                version.changes_cell(),
                version.message_cell(),
            ]);
        }
        table.write(out)
    }
}

/// Changed resources with their counts.
#[derive(Debug, Serialize)]
struct Difference {
    summary: Summary,
    changes: Vec<Change>,
}

impl Difference {
    fn new(changes: Vec<v1::Change>) -> Result<Self, CommandError> {
        let changes = Change::all_from_proto(changes)?;
        Ok(Self {
            summary: Summary::count(&changes),
            changes,
        })
    }

    fn write(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        for change in &self.changes {
            change.write_diff(out)?;
        }
        match self.changes.is_empty() {
            true => writeln!(out, "no difference"),
            false => writeln!(out, "{}", self.summary.line()),
        }
    }
}

/// The result of `config show`.
#[derive(Debug, Serialize)]
struct ShowReport {
    #[serde(flatten)]
    version: Version,
    #[serde(flatten)]
    difference: Difference,
    config: Option<Vec<Value>>,
}

impl StyledReport for ShowReport {
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        let Some(config) = &self.config else {
            self.version.write_header("", out)?;
            writeln!(out)?;
            return self.difference.write(out);
        };
        self.version.write_header("# ", out)?;
        out.write_all(manifest::stream(config).as_bytes())
    }

    fn yaml(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        match self.config {
            Some(_) => self.text(out),
            None => yaml::write(self, out),
        }
    }
}

/// The result of `config diff` for two versions.
#[derive(Debug, Serialize)]
pub(crate) struct DiffReport {
    from: u64,
    to: u64,
    #[serde(flatten)]
    difference: Difference,
}

impl DiffReport {
    pub(crate) fn differs(&self) -> bool {
        !self.difference.changes.is_empty()
    }
}

impl StyledReport for DiffReport {
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        self.difference.write(out)
    }
}
