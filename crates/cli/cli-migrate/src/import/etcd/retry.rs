//! Repeats calls through a leader change, a restart or an overload of either side.

use std::time::{Duration, Instant};

use store_api::errors;
use store_client::{ClientError, Tried};
use tonic::Code;

use super::progress::Progress;

/// How long a call is repeated before the command gives up.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Runs `call`, which must be safe to repeat. `peer` names its server in a note.
pub(super) async fn retry<T>(
    peer: &str,
    progress: &Progress,
    call: impl AsyncFn() -> Result<T, ClientError>,
) -> Result<T, ClientError> {
    let mut first_failure = None;
    loop {
        let error = match call().await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        let Some(reason) = transient_reason(&error) else {
            return Err(error);
        };
        let since = first_failure.get_or_insert_with(|| {
            progress.note(format!("{peer} is unavailable ({reason}); retrying"));
            Instant::now()
        });
        if since.elapsed() >= RETRY_TIMEOUT {
            return Err(error);
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// The endpoints that failed, with the reasons.
pub(super) fn describe(tried: &[Tried]) -> String {
    let tried: Vec<_> = tried.iter().map(Tried::to_string).collect();
    tried.join("; ")
}

fn transient_reason(error: &ClientError) -> Option<String> {
    match error {
        ClientError::Unavailable { tried } => Some(describe(tried)),
        ClientError::Answered { code, message, .. }
            if matches!(code, Code::DeadlineExceeded | Code::Cancelled)
                || message == errors::too_many_requests().message() =>
        {
            Some(message.clone())
        }
        _ => None,
    }
}
