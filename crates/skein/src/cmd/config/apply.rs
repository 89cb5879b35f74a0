//! `skein apply`: writes config documents to the mesh in one transaction.
//!
//! The leader validates the change against the rest of the config before it commits.

use std::io::{self, Write};
use std::time::{Duration, SystemTime};

use control_api::v1;
use proxy_config::Resource;
use serde::Serialize;

use crate::client::options::duration;
use crate::client::session::{MeshCommand, Session};
use crate::cmd::config::changes::{Change, Summary};
use crate::cmd::config::documents::Inputs;
use crate::cmd::config::wait::{self, Applied};
use crate::error::{CommandError, DiagnosticLine};
use crate::output::age;
use crate::output::{Output, Report};

/// Create or update config resources in one transaction
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein apply -f shop.yaml
  skein apply -f config/ --dry-run     # validate on the leader and show the changes
  skein apply -f config/ --wait        # wait until every live node has applied it
  sed s/v1/v2/ shop.yaml | skein apply -f -

Resources that are not in the input are left unchanged. If the config is invalid, nothing is
applied: every error is listed with its position and a remedy, and the exit code is 3.")]
pub(crate) struct Apply {
    #[command(flatten)]
    inputs: Inputs,
    /// Validate on the leader and show the changes without applying them
    #[arg(long)]
    dry_run: bool,
    /// Wait up to DURATION until every live node is SYNCED [default: 30s]
    #[arg(
        long,
        value_name = "DURATION",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "30s",
        value_parser = duration,
        conflicts_with = "dry_run"
    )]
    wait: Option<Duration>,
}

impl MeshCommand for Apply {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let loaded = self.inputs.load(session.namespace())?;
        let document = |resource: &Resource| v1::Document {
            source: resource
                .location
                .as_ref()
                .map(ToString::to_string)
                .unwrap_or_default(),
            json: resource.canonical_json().into(),
        };
        let documents = loaded.resources.iter().map(document).collect();
        let request = v1::ApplyRequest {
            documents,
            deletes: Vec::new(),
            dry_run: self.dry_run,
        };
        let mode = if self.dry_run {
            Mode::DryRun
        } else {
            Mode::Applied
        };
        let report = send(session, request, mode).await;
        let mut report = report.map_err(|error| loaded.locate(error))?;
        report.warnings = loaded.warnings(age::unix_seconds(SystemTime::now()));
        report.wait(session, self.wait, output).await?;
        output.show(&report)
    }
}

/// Sends a config change to the mesh and reports its effect.
pub(crate) async fn send(
    session: &Session,
    request: v1::ApplyRequest,
    mode: Mode,
) -> Result<ApplyReport, CommandError> {
    let report = ApplyReport::from_response(session.apply(request).await?, mode)?;
    Ok(ApplyReport {
        endpoint: session.store().preferred_endpoint().to_owned(),
        ..report
    })
}

/// Whether a change is committed or only validated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// The change is committed.
    Applied,
    /// The change is only validated.
    DryRun,
}

/// The result of `apply`, `config delete`, `secret create`, `plugin add` and `plugin remove`.
#[derive(Debug, Serialize)]
pub(crate) struct ApplyReport {
    dry_run: bool,
    config_revision: u64,
    revision: i64,
    summary: Summary,
    changes: Vec<Change>,
    pub(crate) warnings: Vec<DiagnosticLine>,
    applied: Option<Applied>,
    /// The 0.1 name of `applied`.
    in_force: Option<Applied>,
    /// The endpoint that responded.
    endpoint: String,
}

impl ApplyReport {
    /// Whether nothing was affected, as when deleting a resource that does not exist.
    pub(crate) fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// With a `timeout`, waits until every live node has applied the change.
    pub(crate) async fn wait(
        &mut self,
        session: &Session,
        timeout: Option<Duration>,
        output: &mut Output<'_>,
    ) -> Result<(), CommandError> {
        if let Some(timeout) = timeout {
            self.set_applied(wait::wait(session, self.config_revision, timeout, output).await?);
        }
        Ok(())
    }

    fn set_applied(&mut self, applied: Applied) {
        self.in_force = Some(applied.clone());
        self.applied = Some(applied);
    }

    fn from_response(response: v1::ApplyResponse, mode: Mode) -> Result<Self, CommandError> {
        let changes = response
            .changes
            .into_iter()
            .map(Change::from_proto)
            .collect::<Result<Vec<_>, _>>()?;
        Ok(Self {
            dry_run: mode == Mode::DryRun,
            config_revision: response.config_revision,
            revision: response.revision,
            summary: Summary::count(&changes),
            changes,
            warnings: Vec::new(),
            applied: None,
            in_force: None,
            endpoint: String::new(),
        })
    }
}

impl Report for ApplyReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        if self.dry_run {
            for change in &self.changes {
                change.write_diff(out)?;
            }
            write_warnings(&self.warnings, out)?;
            let revision = self.config_revision;
            return writeln!(
                out,
                "dry run at config revision {revision}: {}",
                self.summary.line()
            );
        }
        for change in &self.changes {
            change.write_line(out)?;
        }
        write_warnings(&self.warnings, out)?;
        writeln!(
            out,
            "config revision {}: {}",
            self.config_revision,
            self.summary.line()
        )?;
        if let Some(applied) = &self.applied {
            let (nodes, ms) = (applied.nodes.join(", "), applied.waited_ms);
            writeln!(out, "applied on {nodes} after {ms} ms")?;
        }
        Ok(())
    }
}

/// Writes one line per warning.
pub(crate) fn write_warnings(warnings: &[DiagnosticLine], out: &mut dyn Write) -> io::Result<()> {
    let mut warnings = warnings.iter();
    warnings.try_for_each(|warning| writeln!(out, "warning: {}", warning.text))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::output::rendered;

    fn response() -> v1::ApplyResponse {
        let json =
            |balance: &str| format!(r#"{{"kind":"Cluster","name":"a","balance":"{balance}"}}"#);
        let resource = |name: &str| v1::ResourceRef {
            kind: "Cluster".into(),
            namespace: "default".into(),
            name: name.into(),
        };
        let changed = v1::Change {
            resource: Some(resource("a")),
            action: v1::Action::Changed.into(),
            before: json("random").into(),
            after: json("ip_hash").into(),
        };
        let same = v1::Change {
            resource: Some(resource("b")),
            action: v1::Action::Unchanged.into(),
            before: json("random").into(),
            after: json("random").into(),
        };
        v1::ApplyResponse {
            config_revision: 4,
            revision: 90,
            changes: vec![changed, same],
        }
    }

    #[test]
    fn prints_one_line_per_resource_and_a_summary() {
        let mut report = ApplyReport::from_response(response(), Mode::Applied).unwrap();
        report.set_applied(Applied {
            nodes: vec!["n1".into(), "n2".into()],
            waited_ms: 41,
        });
        report.warnings = vec![DiagnosticLine::from_text("Secret/s: it is old; renew it")];
        let (text, json) = rendered(&report);
        let expected = "\
changed    Cluster/a
unchanged  Cluster/b
warning: Secret/s: it is old; renew it
config revision 4: 1 changed, 1 unchanged
applied on n1, n2 after 41 ms
";
        assert_eq!(text, expected);
        assert_eq!(
            json["summary"],
            json!({"created": 0, "changed": 1, "unchanged": 1, "deleted": 0})
        );
        assert_eq!(
            (&json["config_revision"], &json["revision"]),
            (&json!(4), &json!(90))
        );
        assert_eq!(json["changes"][0]["action"], "changed");
        assert_eq!(json["dry_run"], false);
        assert_eq!(
            json["warnings"],
            json!([{"text": "Secret/s: it is old; renew it"}])
        );
        assert_eq!(json["in_force"], json["applied"]);
        assert_eq!(
            json["applied"],
            json!({"nodes": ["n1", "n2"], "waited_ms": 41})
        );
    }

    #[test]
    fn a_dry_run_shows_the_lines_that_would_change() {
        let (text, json) = rendered(&ApplyReport::from_response(response(), Mode::DryRun).unwrap());
        assert!(
            text.contains("    - balance: random\n    + balance: ip_hash\n"),
            "{text}"
        );
        assert!(
            text.ends_with("dry run at config revision 4: 1 changed, 1 unchanged\n"),
            "{text}"
        );
        assert_eq!(
            (&json["dry_run"], &json["in_force"]),
            (&json!(true), &json!(null))
        );
    }
}
