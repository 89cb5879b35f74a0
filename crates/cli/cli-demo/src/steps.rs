//! The steps of a demo's scenario: each waits for a condition, and is printed with its duration.

use std::time::{Duration, Instant};

use cli_base::error::CommandError;
use cli_base::output::Output;

/// Timeout of each step, generous enough for a loaded machine.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Steps<'a, 'o> {
    started: Instant,
    step_started: Instant,
    output: &'a mut Output<'o>,
}

impl<'a, 'o> Steps<'a, 'o> {
    pub(crate) fn new(output: &'a mut Output<'o>) -> Self {
        Self {
            started: Instant::now(),
            step_started: Instant::now(),
            output,
        }
    }

    /// Waits until `condition` holds, then prints the step and its duration.
    pub(crate) async fn until(
        &mut self,
        step: &str,
        mut condition: impl AsyncFnMut() -> bool,
    ) -> Result<(), CommandError> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        while !condition().await {
            if Instant::now() > deadline {
                return Err(CommandError::failed(format!(
                    "timed out after {} s waiting until {step}",
                    STEP_TIMEOUT.as_secs()
                )));
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.done(step);
        Ok(())
    }

    pub(crate) fn done(&mut self, step: &str) {
        self.note(&format!(
            "{step}  (+{:.2} s)",
            self.step_started.elapsed().as_secs_f64()
        ));
        self.step_started = Instant::now();
    }

    pub(crate) fn note(&mut self, line: &str) {
        self.output.note(&format!(
            "{:7.2} s  {line}",
            self.started.elapsed().as_secs_f64()
        ));
    }
}
