//! Shows the progress of a roll-out until it finishes or needs an operator.
//!
//! The leader drives the roll-out, so ending the command does not affect it.

use std::time::{Duration, Instant};

use cli_base::client::changes;
use cli_base::client::session::Session;
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::Output;
use control_api::change::StageState;

use super::report::{Rollout, stage_state_label};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long no server may respond. It covers an election and a restart.
const OUTAGE_MAX: Duration = Duration::from_secs(60);
/// How often the figures of a stage are printed where there is no live line, as in a CI log.
const FIGURES_INTERVAL: Duration = Duration::from_secs(5);

/// Follows the roll-out of `version`, and returns its state when it stops advancing by itself.
pub async fn follow(
    session: &Session,
    version: u64,
    output: &mut Output<'_>,
) -> Result<Rollout, CommandError> {
    // The change under test may take down the very node that the user named.
    let client = session.client_for_all_servers().await;
    let mut narrator = Narrator::new(Instant::now());
    let mut last_response = Instant::now();
    loop {
        let response = changes::current_rollout(&client, version).await;
        output.progress("");
        let problem = match response.map(|it| (it.rollouts.into_iter().next(), it.config_revision))
        {
            Ok((Some(rollout), _)) => {
                last_response = Instant::now();
                let rollout = Rollout::from(rollout);
                narrator.show(&rollout, output);
                if !rollout.is_running() {
                    return Ok(rollout);
                }
                None
            }
            Ok((None, revision)) if revision < version => Some("the node is behind".to_owned()),
            Ok((None, _)) => return Err(lost(version, "it is no longer kept")),
            Err(error) if error.kind == ErrorKind::Unreachable => {
                output.progress("waiting for a server that has a quorum");
                Some(error.message)
            }
            Err(error) => return Err(lost(version, &error.message)),
        };
        if let Some(problem) = problem.filter(|_| last_response.elapsed() > OUTAGE_MAX) {
            output.progress("");
            return Err(lost(version, &problem));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn lost(version: u64, cause: &str) -> CommandError {
    let message = format!(
        "version {version} was committed, but its roll-out cannot be followed ({cause}); run \
         `skein rollout status`"
    );
    CommandError::new(ErrorKind::OutcomeUnknown, message)
}

/// Turns successive states of a roll-out into lines that report each step once.
struct Narrator {
    /// The last reported state of each stage.
    reported: Vec<StageState>,
    last_line_at: Instant,
}

impl Narrator {
    fn new(now: Instant) -> Self {
        Self {
            reported: Vec::new(),
            last_line_at: now,
        }
    }

    fn show(&mut self, rollout: &Rollout, output: &mut Output<'_>) {
        let now = Instant::now();
        for line in self.steps(rollout) {
            output.note(&line);
            self.last_line_at = now;
        }
        if !rollout.is_running() {
            return;
        }
        let figures = match rollout.current_stage().map(|it| &rollout.stages[it].detail) {
            Some(_) if !rollout.reason.is_empty() => format!("  {}", rollout.reason),
            Some(detail) if !detail.is_empty() => format!("  {detail}"),
            _ => format!("  {}", rollout.summary()),
        };
        if output.has_progress_line() {
            output.progress(&figures);
        } else if now - self.last_line_at >= FIGURES_INTERVAL {
            output.note(&figures);
            self.last_line_at = now;
        }
    }

    /// A line for each stage that has started or ended since the last call.
    fn steps(&mut self, rollout: &Rollout) -> Vec<String> {
        self.reported
            .resize(rollout.stages.len(), StageState::Unspecified);
        let mut lines = Vec::new();
        for (index, stage) in rollout.stages.iter().enumerate() {
            let previous = std::mem::replace(&mut self.reported[index], stage.state);
            let (label, state) = (rollout.stage_label(index), stage_state_label(stage.state));
            lines.push(match stage.state {
                current if current == previous => continue,
                StageState::Unspecified => continue,
                StageState::Running => format!("{label} started"),
                _ if stage.detail.is_empty() => format!("{label} {state}"),
                _ => format!("{label} {state}: {}", stage.detail),
            });
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use control_api::change;

    use super::*;

    fn rollout(states: &[StageState]) -> Rollout {
        let stage = |state: &StageState| change::Stage {
            name: "some".into(),
            nodes: vec!["n1".into()],
            state: (*state).into(),
            detail: "9 requests".into(),
        };
        Rollout::from(change::Rollout {
            stages: states.iter().map(stage).collect(),
            ..Default::default()
        })
    }

    #[test]
    fn each_step_is_reported_once_even_if_a_poll_missed_it() {
        use StageState::{Failed, Passed, Running, Unspecified};
        let mut narrator = Narrator::new(Instant::now());
        assert!(narrator.steps(&rollout(&[])).is_empty());
        let first = rollout(&[Running, Unspecified]);
        assert_eq!(narrator.steps(&first), ["stage 1 of 2 (some: n1) started"]);
        assert!(narrator.steps(&first).is_empty());
        assert_eq!(
            narrator.steps(&rollout(&[Passed, Failed])),
            [
                "stage 1 of 2 (some: n1) passed: 9 requests",
                "stage 2 of 2 (some: n1) failed: 9 requests"
            ]
        );
    }
}
