//! How long-running commands report the start and the end of a store outage.

use store_client::{Availability, Client};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use crate::client::quorum;
use crate::error::CommandError;
use crate::output::{Format, Output};

/// Further reports are dropped while standard error is blocked.
const REPORTS_MAX: usize = 16;

/// Returns a function that reports a change on standard error. It works in the background, so that
/// neither finding the cause nor a blocked standard error delays the command.
pub fn reporter(store: &Client, format: Format) -> impl Fn(Availability) + use<> {
    let (sender, mut changes) = mpsc::channel(REPORTS_MAX);
    let store = store.clone();
    tokio::spawn(async move {
        while let Some(change) = changes.recv().await {
            let mut error = match change {
                Availability::Lost(error) => Some(CommandError::from(error)),
                Availability::Restored => None,
                _ => continue,
            };
            if let Some(error) = &mut error {
                quorum::explain(&store, error).await;
            }
            let report = move || match error {
                Some(error) => report_retry(&error, &mut Output::standard(format)),
                None => report_restored(&mut Output::standard(format)),
            };
            let _ = spawn_blocking(report).await;
        }
    });
    move |change| {
        let _ = sender.try_send(change);
    }
}

/// Reports the end of an outage.
pub fn report_restored(output: &mut Output<'_>) {
    output.note("skein: the store is available again");
}

/// Reports an error that does not end the command.
pub fn report_retry(error: &CommandError, output: &mut Output<'_>) {
    let _exit_code = output.finish(Err(CommandError::new(
        error.kind,
        format!("{error}; retrying"),
    )));
}
