//! `skein doctor`: checks the health of the mesh, and names a remedy for each problem.

use std::io;

use cli_base::client::session::{MeshCommand, Session};
use cli_base::client::views::ViewQuery;
use cli_base::error::CommandError;
use cli_base::output::{Output, StyledReport, TextWriter, age};
use mesh_report::view::{Doctor, Finding, Outcome, Problem, ViewName};
use model::NodeName;

/// The length of the longest label for an outcome.
const OUTCOME_WIDTH: usize = 4;

/// Check the quorum, nodes, traffic, disks, backups and certificates
#[derive(Debug, clap::Args)]
#[command(after_help = "\
It exits with 1 if a check fails, as when a Cluster in use has no healthy endpoint. It exits with 0
if there are only warnings, as when some requests fail. It needs no quorum. Links are measured from
the server that responds; choose it with --endpoints.

Examples:
  skein doctor
  skein doctor --strict -o json
  skein doctor --can-stop n2 && ssh n2 sudo systemctl reboot")]
pub struct DoctorCommand {
    /// Exit with 1 on warnings too
    #[arg(long)]
    strict: bool,
    /// Check only that the quorum, Services and Clusters survive without this node
    #[arg(long, value_name = "NODE")]
    can_stop: Option<NodeName>,
}

impl MeshCommand for DoctorCommand {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let doctor = self.fetch(session).await?;
        output.show(&DoctorReport(&doctor))?;
        let threshold = match self.strict {
            true => Outcome::Warning,
            false => Outcome::Failure,
        };
        let failed = doctor.findings.iter().filter(|it| it.outcome >= threshold);
        let mut checks: Vec<&str> = failed.map(|it| it.check.as_str()).collect();
        checks.dedup();
        if checks.is_empty() {
            return Ok(());
        }
        let checks = checks.join(", ");
        Err(CommandError::failed(match &self.can_stop {
            Some(node) => format!("do not stop {node}; failed checks: {checks}"),
            None => format!("failed checks: {checks}"),
        }))
    }
}

impl DoctorCommand {
    async fn fetch(&self, session: &Session) -> Result<Doctor, CommandError> {
        let query = ViewQuery::new(ViewName::Doctor)
            .with("fresh", Some(true))
            .with("can_stop", self.can_stop.as_ref());
        query.send(session).await
    }
}

#[derive(serde::Serialize)]
struct DoctorReport<'a>(&'a Doctor);

impl StyledReport for DoctorReport<'_> {
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        let widths = self.0.findings.iter().map(|it| it.check.len());
        let width = widths.max().unwrap_or(0);
        for finding in &self.0.findings {
            let outcome = match finding.outcome {
                Outcome::Ok if finding.remedy.is_some() => "note",
                Outcome::Ok => "ok",
                Outcome::Warning => "WARN",
                Outcome::Failure => "FAIL",
            };
            let node = finding.node.as_ref().map(|node| format!("{node}: "));
            let (check, node) = (&finding.check, node.unwrap_or_default());
            let label = format!("{:1$}  {check:width$}  ", "", OUTCOME_WIDTH - outcome.len());
            out.item(outcome, &label, &format!("{node}{}", finding.message))?;
            let remedy = finding.remedy.iter().map(|it| format!("remedy: {it}"));
            let details = self.problem(finding).into_iter().flat_map(details);
            for line in remedy.chain(details) {
                out.item("", &format!("{0:OUTCOME_WIDTH$}  {0:width$}  ", ""), &line)?;
            }
        }
        Ok(())
    }
}

impl DoctorReport<'_> {
    fn problem(&self, finding: &Finding) -> Option<&Problem> {
        let key = (finding.code.as_ref()?, finding.subject.as_ref()?);
        (self.0.problems.iter()).find(|it| (&it.code, &it.subject) == key)
    }
}

fn details(problem: &Problem) -> Vec<String> {
    let since = age::utc(problem.since_ms / 1000);
    let mut lines = vec![format!("problem: {}, since {since} UTC", problem.code)];
    if let Some(change) = &problem.change {
        let delay = age::since(Some(change.time_ms / 1000), problem.since_ms / 1000);
        let mut line = format!("change: version {}, {delay} earlier", change.version);
        for (separator, text) in [(", by ", &change.author), (": ", &change.message)] {
            line.extend([separator, text].into_iter().filter(|_| !text.is_empty()));
        }
        lines.push(format!("{line} (`skein config show {}`)", change.version));
    }
    lines.push(format!("next: {}", problem.command));
    lines
}

#[cfg(test)]
mod tests {
    use cli_base::output::rendered;
    use mesh_report::problem::Change;

    use super::*;

    #[test]
    fn a_problem_is_followed_by_its_remedy() {
        let passed = Finding {
            check: "quorum".into(),
            message: "1 of 3 voters may fail".into(),
            ..Finding::default()
        };
        let warning = Finding {
            check: "nodes".into(),
            outcome: Outcome::Warning,
            node: Some("n4".into()),
            message: "is down".into(),
            remedy: Some("start it".into()),
            code: Some("node-down".into()),
            subject: Some("n4".into()),
        };
        let problem = Problem {
            code: "node-down".into(),
            subject: "n4".into(),
            since_ms: 9_000,
            command: "skein status".into(),
            change: Some(Change {
                version: 7,
                time_ms: 2_000,
                author: "ci".into(),
                message: String::new(),
            }),
            ..Problem::default()
        };
        let (text, _) = rendered(&DoctorReport(&Doctor {
            findings: vec![passed, warning],
            problems: vec![problem],
            ..Doctor::default()
        }));
        let expected = "\
ok    quorum  1 of 3 voters may fail
WARN  nodes   n4: is down
              remedy: start it
              problem: node-down, since 1970-01-01 00:00:09 UTC
              change: version 7, 7s earlier, by ci (`skein config show 7`)
              next: skein status
";
        assert_eq!(text, expected);
    }
}
