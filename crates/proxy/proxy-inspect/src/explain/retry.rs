//! The retry policy of the matched route.

use std::fmt;

use proxy_config::Time;
use proxy_config::compiled::{BackOff, PolicySource, RetriableResponses, RetryPolicy};
use serde::{Deserialize, Serialize};

/// The effective retry policy of a route.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainedRetry {
    /// The conditions.
    pub when: Vec<String>,
    /// The number of retries after the first attempt.
    pub times: u32,
    /// The timeout of each attempt.
    pub per_try_timeout: Option<Time>,
    /// The base and maximum backoff; `None` for the defaults, 25ms and 250ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub back_off: Option<(Time, Time)>,
    /// The longest `retry-after` that is honored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_after: Option<Time>,
    /// Whether non-idempotent requests are retried.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub non_idempotent: bool,
    /// Whether an attempt that times out is hedged instead of cancelled.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub hedge: bool,
    /// Where the policy was configured.
    pub source: PolicySource,
}

impl ExplainedRetry {
    pub(crate) fn new(policy: &RetryPolicy) -> Self {
        let RetryPolicy {
            when,
            times,
            per_try_timeout,
            responses,
            back_off,
            retry_after,
            non_idempotent,
            hedge,
            source,
        } = policy;
        let mut when: Vec<String> = when.names().map(str::to_owned).collect();
        if let Some(RetriableResponses {
            status_codes,
            headers,
        }) = responses.as_deref()
        {
            when.extend(status_codes.iter().map(|code| format!("status {code}")));
            when.extend(headers.iter().map(ToString::to_string));
        }
        let BackOff { base, max } = *back_off;
        Self {
            when,
            times: *times,
            per_try_timeout: per_try_timeout.map(Time),
            back_off: (*back_off != BackOff::BUILT_IN).then_some((Time(base), Time(max))),
            retry_after: retry_after.map(Time),
            non_idempotent: *non_idempotent,
            hedge: *hedge,
            source: *source,
        }
    }
}

impl fmt::Display for ExplainedRetry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.times {
            0 => write!(f, "no retry")?,
            1 => write!(f, "retry once on {}", self.when.join(", "))?,
            times => write!(f, "retry up to {times} times on {}", self.when.join(", "))?,
        }
        if let Some(timeout) = self.per_try_timeout {
            write!(f, ", per-try timeout {timeout}")?;
            if self.hedge {
                write!(f, ", hedged")?;
            }
        }
        if let Some((base, max)) = self.back_off {
            write!(f, ", backoff {base} to {max}")?;
        }
        if let Some(longest) = self.retry_after {
            write!(f, ", retry-after up to {longest}")?;
        }
        if self.non_idempotent {
            write!(f, ", including non-idempotent methods")?;
        }
        let source = match self.source {
            PolicySource::Route => "from the route",
            PolicySource::Defaults => "from Defaults",
            PolicySource::BuiltIn => "built in",
        };
        writeln!(f, " ({source})")
    }
}
