//! How an exchange, an attempt and a whole request end.

use super::retry_policy::AttemptFailure;
use super::reuse::UpstreamReuse;
use crate::http::filter::body_prefix::PrefixError;
use crate::http::reply::{LocalReply, ReplyReason};
use crate::http::request::deadlines::Timeout;
use crate::protocol::io::ResponseError;

/// How a request ended.
#[derive(Debug)]
pub(crate) enum Outcome {
    /// An upstream's response or a file was relayed, completely or in part.
    Relayed,
    /// No response has started, and this one is to be sent.
    Reply(Box<LocalReply>),
    /// The client disconnected before a response started.
    Disconnected,
}

impl From<ReplyReason> for Outcome {
    fn from(reason: ReplyReason) -> Self {
        Self::Reply(LocalReply::error(reason))
    }
}

impl From<PrefixError> for Outcome {
    fn from(error: PrefixError) -> Self {
        match error {
            PrefixError::Disconnected => Self::Disconnected,
            PrefixError::Reply(reply) => Self::Reply(reply),
        }
    }
}

/// How an attempt ended.
#[derive(Debug)]
pub(super) enum AttemptResult {
    /// It decided the request.
    Finished(Outcome),
    /// It failed, and must not be retried.
    Aborted(ReplyReason),
    /// It failed, and may be retried. If it is not, the client gets this reason.
    Failed(AttemptFailure, ReplyReason),
    /// Like `Failed`, but on a pooled connection that the upstream had already closed.
    Stale(AttemptFailure, ReplyReason),
    /// Its response was discarded in favour of a retry, which has already been claimed.
    Retry,
    /// It is to start in a race, or to continue in one if it is suspended.
    NeedsRace,
}

impl AttemptResult {
    /// Whether a limit of the cluster kept the attempt from starting.
    pub(super) fn is_overflow(&self) -> bool {
        matches!(self, Self::Aborted(ReplyReason::Overflow))
    }

    /// Whether it failed before anything was sent.
    pub(super) fn is_unsent(&self) -> bool {
        matches!(self, Self::Failed(AttemptFailure::NotSent, _))
    }

    /// Whether another attempt may still succeed.
    pub(super) fn is_retriable(&self) -> bool {
        matches!(self, Self::Failed(..) | Self::Stale(..) | Self::Retry)
    }
}

/// How the exchange on an upstream connection or stream ended.
#[derive(Debug)]
pub(super) enum ExchangeEnd {
    /// The response was relayed completely.
    Complete(UpstreamReuse),
    /// The response started but did not complete.
    Truncated,
    /// No response head arrived.
    NoResponse(ResponseError),
    /// The endpoint fell silent before the response head, and the request goes to another.
    Silent,
    /// The endpoint's probe timed out before the response head, and the wait continues in a race.
    Unresponsive,
    /// A timeout expired before the response head.
    TimedOut(Timeout),
    /// The response was discarded in favour of a retry.
    Retry,
    /// The upstream accepted the upgrade, so a tunnel follows.
    Upgraded,
    /// The upstream did not accept the upgrade, and its response cannot be relayed as a refusal.
    UpgradeDeclined,
    /// The request is invalid, or a filter replied. The upstream is not at fault.
    Reply(Box<LocalReply>),
    /// The client disconnected before a response started.
    Disconnected,
}
