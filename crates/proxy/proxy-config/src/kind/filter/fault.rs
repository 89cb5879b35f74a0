//! The settings of the `fault` filter. `pipeline::fault_starts` maintains `started_at`.

mod grpc_code;
mod timestamp;

use std::fmt;
use std::time::{Duration, SystemTime};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::FilterSettings;
use crate::kind::context::CompileContext;
use crate::matching::conditions::Conditions;
use crate::matching::spec::MatchSpec;
use crate::validation::Validator;
use crate::value::is_default;
use crate::value::percent::Percent;
use crate::value::units::Time;
pub use grpc_code::GrpcCode;
pub use timestamp::Timestamp;

const DEFAULT_MAX_DELAYED: u32 = 10_000;

/// Delays or aborts requests, to test resilience. It must have `abort`, `delay` or both.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct FaultSpec {
    /// Sends a local reply instead of forwarding the request, after any delay.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub abort: Option<AbortSpec>,
    /// Holds the request back.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delay: Option<DelaySpec>,
    /// The conditions that a request must meet, as in a route.
    ///
    /// Default: all requests.
    #[serde(default, rename = "match", skip_serializing_if = "is_default")]
    pub matches: MatchSpec,
    /// The fault expires this long after it was first applied with these settings.
    ///
    /// Default: no expiry.
    #[serde(default, rename = "for", skip_serializing_if = "Option::is_none")]
    pub lifetime: Option<Time>,
    /// The time from which `for` counts. Skein sets it when the fault is stored.
    ///
    /// Default: set by Skein.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_at: Option<Timestamp>,
    /// The fault expires at this time. Not allowed with `for`.
    ///
    /// Default: no expiry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<Timestamp>,
}

/// The local reply of an aborted request. It must have `status`, `grpc_status` or both.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AbortSpec {
    /// The HTTP status, from 200 to 599.
    ///
    /// Default: the one that corresponds to `grpc_status`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(alias = "http_status")]
    pub status: Option<u16>,
    /// The status for gRPC calls.
    ///
    /// Default: the one that corresponds to `status`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grpc_status: Option<GrpcCode>,
    /// The share of requests to abort.
    ///
    /// Default: `100`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[serde(alias = "percentage")]
    pub percent: Percent,
}

/// A fixed delay before a request goes on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DelaySpec {
    /// The length of the delay.
    #[serde(alias = "fixed_delay", alias = "fixed")]
    pub duration: Time,
    /// The share of requests to delay.
    ///
    /// Default: `100`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[serde(alias = "percentage")]
    pub percent: Percent,
    /// The most requests that the filter delays at once on each node. Further requests are not
    /// delayed.
    ///
    /// Default: `10000`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_active: Option<u32>,
}

impl FaultSpec {
    /// Whether the two are equal apart from `started_at`.
    pub(crate) fn has_settings_of(&self, other: &Self) -> bool {
        let Self {
            abort,
            delay,
            matches,
            lifetime,
            started_at: _,
            until,
        } = self;
        (abort, delay, matches) == (&other.abort, &other.delay, &other.matches)
            && (lifetime, until) == (&other.lifetime, &other.until)
    }
}

impl FilterSettings for FaultSpec {
    type Compiled = Fault;

    fn validate(&self, at: Validator<'_>) {
        let Self {
            abort,
            delay,
            matches,
            lifetime,
            started_at,
            until,
        } = self;
        at.reject_if(
            abort.is_none() && delay.is_none(),
            "the fault does nothing; set `abort: { status: 503 }` or `delay: { duration: 1s }`",
        );
        if let Some(abort) = abort {
            let at = at.field("abort");
            at.reject_if(
                abort.status.is_none() && abort.grpc_status.is_none(),
                "the reply has no status; set `status` or `grpc_status`",
            );
            at.field("status").response_status(abort.status);
        }
        if let Some(delay) = delay {
            let at = at.field("delay");
            at.field("duration").nonzero_time(Some(delay.duration));
            at.field("max_active").nonzero(delay.max_active);
        }
        matches.validate(at.field("match"));
        at.field("for").nonzero_time(*lifetime);
        at.at_most_one(&[("for", lifetime.is_some()), ("until", until.is_some())]);
        at.field("started_at").reject_if(
            started_at.is_some() && lifetime.is_none(),
            "applies only with `for`; remove it",
        );
    }

    fn compile(&self, _: &CompileContext<'_>) -> Option<Fault> {
        let Self {
            abort,
            delay,
            matches,
            lifetime,
            started_at,
            until,
        } = self;
        let abort = abort.map(|abort| Abort {
            status: (abort.status)
                .or_else(|| abort.grpc_status.map(GrpcCode::http_status))
                .expect("validation requires a status"),
            grpc_status: abort.grpc_status,
            percent: abort.percent,
        });
        let delay = delay.map(|delay| Delay {
            duration: delay.duration.0,
            percent: delay.percent,
            max_active: delay.max_active.unwrap_or(DEFAULT_MAX_DELAYED),
        });
        let expiry = match (lifetime, started_at) {
            (Some(lifetime), Some(start)) => Expiry::At(start.after(lifetime.0)),
            (Some(lifetime), None) => Expiry::After(lifetime.0),
            (None, _) => until.map_or(Expiry::Never, Expiry::At),
        };
        Some(Fault {
            abort,
            delay,
            conditions: (!is_default(matches)).then(|| matches.compile()),
            expiry,
        })
    }
}

/// The compiled form of [`FaultSpec`].
#[derive(Debug, PartialEq, Eq)]
pub struct Fault {
    /// Which requests are aborted, and how.
    pub abort: Option<Abort>,
    /// Which requests are delayed, and for how long.
    pub delay: Option<Delay>,
    /// What a request must match; `None` matches all.
    pub conditions: Option<Conditions>,
    expiry: Expiry,
}

/// The compiled form of [`AbortSpec`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Abort {
    /// The HTTP status.
    pub status: u16,
    /// The status for gRPC calls, instead of the one that `status` maps to.
    pub grpc_status: Option<GrpcCode>,
    /// The share of requests.
    pub percent: Percent,
}

/// The compiled form of [`DelaySpec`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Delay {
    /// The length of the delay.
    pub duration: Duration,
    /// The share of requests.
    pub percent: Percent,
    /// The most requests that are delayed at once.
    pub max_active: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Expiry {
    Never,
    At(Timestamp),
    /// The config has not been through a store, so it has no start time.
    After(Duration),
}

impl Fault {
    /// When the fault expires, if it does, for a filter that starts at `now`.
    pub fn expires_at(&self, now: SystemTime) -> Option<SystemTime> {
        match self.expiry {
            Expiry::Never => None,
            Expiry::At(time) => Some(time.into()),
            Expiry::After(lifetime) => Some(now + lifetime),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::new();
        if let Some(delay) = self.delay {
            parts.push(format!(
                "delay {}% by {}",
                delay.percent,
                Time(delay.duration)
            ));
        }
        if let Some(abort) = self.abort {
            let grpc = abort.grpc_status.map(|code| format!(" (gRPC {code})"));
            let grpc = grpc.unwrap_or_default();
            parts.push(format!(
                "abort {}% with {}{grpc}",
                abort.percent, abort.status
            ));
        }
        if let Some(conditions) = &self.conditions {
            parts.push(format!("if {conditions}"));
        }
        parts.push(match self.expiry {
            Expiry::Never => "never expires".to_owned(),
            Expiry::At(time) => format!("until {time}"),
            Expiry::After(lifetime) => format!("for {}", Time(lifetime)),
        });
        f.write_str(&parts.join("; "))
    }
}

#[cfg(test)]
mod tests {
    use crate::parse_documents;

    #[test]
    fn invalid_settings_are_rejected_at_their_field() {
        for (settings, expected) in [
            ("for: 1m", "fault: the fault does nothing"),
            ("abort: { percent: 5% }", "abort: the reply has no status"),
            (
                "abort: { status: 100 }",
                "abort.status: invalid response status",
            ),
            ("abort: { status: 503, percent: 101 }", "abort.percent: "),
            (
                "delay: { duration: 0s }",
                "delay.duration: duration is zero",
            ),
            (
                "abort: { grpc_status: 14 }, for: 0s",
                "for: duration is zero",
            ),
            (
                "abort: { status: 503 }, for: 1m, until: 2030-01-01T00:00:00Z",
                "mutually exclusive",
            ),
            (
                "abort: { status: 503 }, started_at: 2030-01-01T00:00:00Z",
                "started_at: applies only",
            ),
        ] {
            let yaml = format!(
                "{{ kind: Listener, name: a, bind: ':80', protocol: http, \
                 filters: [{{ fault: {{ {settings} }} }}] }}"
            );
            let error = parse_documents("in", &yaml).unwrap_err()[0].to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
