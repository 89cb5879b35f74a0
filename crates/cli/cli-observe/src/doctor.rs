//! `skein doctor`: checks the health of the mesh, and names a remedy for each problem.

use std::io::{self, Write};

use cli_base::client::session::{MeshCommand, Session};
use cli_base::client::views::{ViewQuery, is_too_new};
use cli_base::error::CommandError;
use cli_base::output::{Output, Report};
use mesh_report::view::{Doctor, Outcome, ViewName};
use model::NodeName;

/// Check the quorum, nodes, ports, disks, backups, clocks, versions and certificates
#[derive(Debug, clap::Args)]
#[command(after_help = "\
It exits with 1 if a check fails, and with 0 if there are only warnings. It needs no quorum. Links
are measured from the server that responds; choose it with --endpoints.

Examples:
  skein doctor
  skein doctor --strict -o json
  skein doctor --can-stop n2 && ssh n2 sudo systemctl restart skein")]
pub struct DoctorCommand {
    /// Exit with 1 on warnings too
    #[arg(long)]
    strict: bool,
    /// Check only that the quorum and every service survive without this node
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
        let plain = ViewQuery::new(ViewName::Doctor);
        let query = plain
            .clone()
            .with("fresh", Some(true))
            .with("can_stop", self.can_stop.as_ref());
        match query.send(session).await {
            Err(error) if is_too_new(&error) => match self.can_stop {
                Some(_) => Err(CommandError::failed(
                    "--can-stop needs a server that runs 0.3 or later, and none responded",
                )),
                None => plain.send(session).await,
            },
            result => result,
        }
    }
}

#[derive(serde::Serialize)]
struct DoctorReport<'a>(&'a Doctor);

impl Report for DoctorReport<'_> {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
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
            writeln!(
                out,
                "{outcome:4}  {check:width$}  {node}{}",
                finding.message
            )?;
            if let Some(remedy) = &finding.remedy {
                writeln!(out, "{:4}  {:width$}  remedy: {remedy}", "", "")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use cli_base::output::rendered;
    use mesh_report::view::Finding;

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
        };
        let (text, _) = rendered(&DoctorReport(&Doctor {
            findings: vec![passed, warning],
            ..Doctor::default()
        }));
        let expected = "\
ok    quorum  1 of 3 voters may fail
WARN  nodes   n4: is down
              remedy: start it
";
        assert_eq!(text, expected);
    }
}
