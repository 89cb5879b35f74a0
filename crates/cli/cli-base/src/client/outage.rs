//! How long-running commands report the start and the end of a store outage.

use store_client::Availability;

use crate::error::CommandError;
use crate::output::Output;

/// Reports the change on standard error.
pub fn report(change: Availability, output: &mut Output<'_>) {
    match change {
        Availability::Lost(error) => report_retry(&error.into(), output),
        Availability::Restored => output.note("skein: the store is available again"),
        _ => {}
    }
}

/// Reports an error that does not end the command.
pub fn report_retry(error: &CommandError, output: &mut Output<'_>) {
    output.finish(Err(CommandError::new(
        error.kind,
        format!("{error}; retrying"),
    )));
}
