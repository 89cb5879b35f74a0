//! The result of a config change, as text and JSON.

pub(crate) mod acceptance;
pub(crate) mod impact;

use std::io::{self, Write};

use cli_base::error::{CommandError, DiagnosticLine, ErrorKind};
use cli_base::output::{StyledReport, TextWriter};
use cli_observe::rollout::report::Rollout;
use control_api::change;
use mesh_report::impact::Impact;
use proxy_syntax::Diagnostic;
use serde::Serialize;

use crate::changes::{Change, Summary};
use crate::wait::Applied;

/// Whether a change is committed or only validated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// The change is committed.
    Applied,
    /// The change is only validated.
    DryRun,
}

/// The result of every command that changes the config.
#[derive(Debug, Serialize)]
pub(crate) struct ApplyReport {
    dry_run: bool,
    pub(crate) config_revision: u64,
    revision: i64,
    summary: Summary,
    pub(crate) changes: Vec<Change>,
    pub(crate) warnings: Vec<DiagnosticLine>,
    /// `None` if nothing changes, and for the undo of the last change.
    impact: Option<Impact>,
    /// The change is refused for its impact, or in a dry run would be.
    refused: bool,
    applied: Option<Applied>,
    /// The endpoint that responded.
    endpoint: String,
    /// Whether the change goes out in stages.
    pub(crate) staged: bool,
    /// The last state of that roll-out, if the command followed it.
    pub(crate) rollout: Option<Rollout>,
    /// The version whose roll-out the change ended and undid.
    pub(crate) ended_rollout: Option<u64>,
    /// The version whose config a rollback restored.
    pub(crate) restored_version: Option<u64>,
    /// The Secrets whose current values a rollback keeps.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    kept_secrets: Vec<String>,
}

impl ApplyReport {
    pub(crate) fn new(
        response: change::ChangeResponse,
        mode: Mode,
        endpoint: &str,
    ) -> Result<Self, CommandError> {
        let result = response.result.unwrap_or_default();
        let changes = Change::all_from_proto(result.changes)?;
        let impact: Option<Impact> = serde_json::from_slice(&response.impact).ok();
        Ok(Self {
            dry_run: mode == Mode::DryRun,
            config_revision: result.config_revision,
            revision: result.revision,
            summary: Summary::count(&changes),
            changes,
            warnings: Vec::new(),
            refused: impact.as_ref().is_some_and(is_unaccepted),
            impact,
            applied: None,
            endpoint: endpoint.to_owned(),
            staged: response.staged,
            rollout: None,
            ended_rollout: (response.ended_rollout != 0).then_some(response.ended_rollout),
            restored_version: None,
            kept_secrets: response.kept_secrets,
        })
    }

    /// The report of a change that was submitted for assessment.
    pub(crate) fn assessed(
        response: change::SubmitResponse,
        mode: Mode,
        endpoint: &str,
        accepted_ids: &[String],
    ) -> Result<Self, CommandError> {
        // The change may be committed, so an unreadable impact is not an error.
        let impact: Option<Impact> = serde_json::from_slice(&response.impact).ok();
        let unmatched = accepted_ids
            .iter()
            .filter(|id| impact.as_ref().is_none_or(|it| !it.accepted.contains(*id)));
        let warnings = response.warnings.into_iter().map(warning);
        let warnings = warnings
            .chain(unmatched.map(|id| acceptance::unmatched(id)))
            .collect();
        Ok(Self {
            warnings,
            impact,
            refused: response.refused,
            ..Self::new(response.change.unwrap_or_default(), mode, endpoint)?
        })
    }

    pub(crate) fn is_committed(&self) -> bool {
        !self.dry_run && !self.refused
    }

    /// Fails if the change is refused for its impact. A dry run fails only if it is staged.
    pub(crate) fn verdict(&self) -> Result<(), CommandError> {
        match self.blocking_impact() {
            Some(impact) if self.staged || !self.dry_run => Err(CommandError::new(
                ErrorKind::Impact,
                acceptance::refusal(&impact),
            )),
            _ => Ok(()),
        }
    }

    /// What refuses the change, if anything does.
    pub(crate) fn blocking_impact(&self) -> Option<Impact> {
        let impact = self
            .refused
            .then(|| self.impact.clone().unwrap_or_default())?;
        Some(acceptance::blocking(&impact, self.staged || impact.outage))
    }

    /// The lost protections that the user has not accepted, if there are any.
    pub(crate) fn lost_protections(&self) -> Option<Impact> {
        let impact = acceptance::blocking(self.impact.as_ref()?, false);
        is_unaccepted(&impact).then_some(impact)
    }

    /// The lines for standard error: an impact that is harmful or that the result does not show.
    pub(crate) fn impact_warning(&self) -> Vec<String> {
        match &self.impact {
            Some(it) if !self.shows_impact() => match acceptance::warning(it) {
                Some(warning) => {
                    let warning = format!("{warning}; `skein config rollback` undoes it");
                    [vec![warning], impact::lines(it)].concat()
                }
                None => impact::access_lines(&it.access),
            },
            _ => Vec::new(),
        }
    }

    fn shows_impact(&self) -> bool {
        self.dry_run || self.staged || self.refused
    }

    /// Whether nothing was affected, as when deleting a resource that does not exist.
    pub(crate) fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Whether it changes a resource or ends a roll-out.
    pub(crate) fn has_effect(&self) -> bool {
        self.changes.iter().any(Change::has_effect) || self.ended_rollout.is_some()
    }

    /// Whether it deletes a resource.
    pub(crate) fn deletes(&self) -> bool {
        self.summary.deleted > 0
    }

    pub(crate) fn set_applied(&mut self, applied: Applied) {
        self.applied = Some(applied);
    }

    /// Writes the diffs and side effects, for an operator to approve.
    pub(crate) fn write_plan(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        for change in self.changes.iter().filter(|change| change.has_effect()) {
            change.write_diff(out)?;
        }
        self.write_side_effects(out)?;
        writeln!(out, "plan: {}", self.summary.line())
    }

    fn write_side_effects(&self, out: &mut dyn Write) -> io::Result<()> {
        let (restores, ends) = match self.dry_run {
            true => ("would restore", "would end"),
            false => ("restored", "ended"),
        };
        if let Some(version) = self.restored_version {
            writeln!(out, "{restores} the config of version {version}")?;
        }
        for name in &self.kept_secrets {
            writeln!(
                out,
                "Secret/{name} keeps its current values; `--restore-secret {name}` restores the \
                 earlier ones"
            )?;
        }
        if let Some(version) = self.ended_rollout {
            writeln!(
                out,
                "{ends} the roll-out of version {version}, undoing its change"
            )?;
        }
        if self.dry_run && self.staged && !self.refused {
            writeln!(out, "would roll out in stages")?;
        }
        write_warnings(&self.warnings, out)?;
        let shown = self.impact.iter().filter(|_| self.shows_impact());
        let mut lines = shown.flat_map(impact::lines);
        lines.try_for_each(|line| writeln!(out, "{line}"))
    }
}

fn is_unaccepted(impact: &Impact) -> bool {
    !impact.unaccepted.is_empty() || impact.omits_unaccepted || impact.opens_other_namespaces
}

impl StyledReport for ApplyReport {
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        for change in &self.changes {
            match self.is_committed() {
                true => change.write_line(out)?,
                false => change.write_diff(out)?,
            }
        }
        self.write_side_effects(out)?;
        if self.refused && !self.dry_run {
            return Ok(());
        }
        if let Some(impact) = self.blocking_impact().filter(|_| !self.staged) {
            writeln!(out, "would be refused: {}", acceptance::refusal(&impact))?;
        }
        let prefix = if self.dry_run { "dry run at " } else { "" };
        let (revision, summary) = (self.config_revision, self.summary.line());
        let term = out.config_term();
        writeln!(out, "{prefix}{term} {revision}: {summary}")?;
        match &self.applied {
            Some(applied) => writeln!(out, "{applied}"),
            None => Ok(()),
        }
    }
}

fn warning(warning: change::ConfigWarning) -> DiagnosticLine {
    DiagnosticLine::from(&Diagnostic {
        resource: warning.resource,
        path: warning.path,
        message: warning.message,
        remedy: warning.remedy,
        location: None,
        is_unresolved: false,
    })
}

/// Writes one line per warning.
pub(crate) fn write_warnings(warnings: &[DiagnosticLine], out: &mut dyn Write) -> io::Result<()> {
    let mut warnings = warnings.iter();
    warnings.try_for_each(|warning| writeln!(out, "warning: {}", warning.text))
}

#[cfg(test)]
mod tests {
    use cli_base::output::rendered;
    use control_api::v1;
    use serde_json::json;

    use super::*;

    fn report(mode: Mode) -> ApplyReport {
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
        let response = change::ChangeResponse {
            result: Some(v1::ApplyResponse {
                config_revision: 4,
                revision: 90,
                changes: vec![changed, same],
            }),
            ..Default::default()
        };
        ApplyReport::new(response, mode, "").unwrap()
    }

    #[test]
    fn prints_one_line_per_resource_and_a_summary() {
        let mut report = report(Mode::Applied);
        report.set_applied(Applied {
            nodes: vec!["n1".into(), "n2".into()],
            waited_ms: 41,
            warnings: Vec::new(),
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
        assert_eq!(
            json["applied"],
            json!({"nodes": ["n1", "n2"], "waited_ms": 41})
        );
    }

    #[test]
    fn a_dry_run_shows_the_lines_that_would_change() {
        let (text, json) = rendered(&report(Mode::DryRun));
        assert!(
            text.contains("    - balance: random\n    + balance: ip_hash\n"),
            "{text}"
        );
        assert!(
            text.ends_with("dry run at config revision 4: 1 changed, 1 unchanged\n"),
            "{text}"
        );
        assert_eq!(
            (&json["dry_run"], &json["applied"]),
            (&json!(true), &json!(null))
        );
    }
}
