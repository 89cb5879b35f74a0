//! The ways in which a request or connection can fall short of a success.

use crate::policy::{Thresholds, fraction};
use crate::rate::Rate;
use crate::series::Series;
use crate::text::duration;
use crate::traffic::Counts;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Outcome {
    Error,
    ClientError,
    Redirect,
    NoReply,
    Expired,
    Slow,
}

impl Outcome {
    pub(super) const ALL: [Self; 6] = [
        Self::Error,
        Self::ClientError,
        Self::Redirect,
        Self::NoReply,
        Self::Expired,
        Self::Slow,
    ];

    /// Its share, where a request is slow beyond `slow_ms`.
    pub(super) fn rate(self, it: &Counts, slow_ms: u64) -> Rate {
        match self {
            // A UDP session can fail long after it was counted.
            Self::Error => Rate::new(it.errors, it.requests.max(it.errors)),
            Self::ClientError => Rate::new(it.client_errors, it.requests),
            Self::Redirect => Rate::new(it.redirects, it.requests),
            Self::NoReply => Rate::new(it.sessions.saturating_sub(it.replied), it.sessions),
            Self::Expired => Rate::new(it.expired, it.requests),
            Self::Slow => Rate::new(it.latency.slower_than(slow_ms), it.latency.count()),
        }
    }

    /// The share of this outcome and the worse ones. Unless that rises too, nothing got worse: a
    /// fix may turn errors into 404s or slow responses.
    pub(super) fn or_worse(self, it: &Counts, slow_ms: u64) -> Rate {
        let worse = match self {
            Self::Error => return self.rate(it, slow_ms),
            Self::ClientError => it.errors,
            Self::Redirect | Self::NoReply | Self::Expired | Self::Slow => it.failures(),
        };
        Rate::new(
            worse.saturating_add(self.rate(it, slow_ms).bad as u64),
            it.requests,
        )
    }

    /// The rise that is tolerated, as a fraction of one.
    pub(super) fn margin(self, series: &Series, thresholds: Thresholds) -> f64 {
        fraction(match self {
            // Clients cause most failed handshakes.
            Self::Error if !matches!(series, Series::Handshakes(_)) => thresholds.errors,
            Self::Slow => thresholds.slow_requests,
            _ => thresholds.client_errors,
        })
    }

    /// What happened to most of the requests among `counts` that had this outcome.
    pub(super) fn verb(self, counts: &Counts, slow_ms: u64) -> String {
        let verb = match self {
            Self::Error if counts.cut_short > counts.errors / 2 => "were cut short",
            Self::Error => "failed",
            Self::ClientError if counts.abandoned > counts.client_errors / 2 => {
                "got no response before the client gave up"
            }
            Self::ClientError if counts.denied > counts.client_errors / 2 => "were denied",
            Self::ClientError if counts.latency.count() <= counts.client_errors / 2 => {
                "were rejected"
            }
            Self::ClientError => "got a 4xx response",
            Self::Redirect => "were redirected",
            Self::NoReply => "got no reply",
            Self::Expired => "were closed by a timeout",
            Self::Slow => return format!("took longer than {}", duration(slow_ms)),
        };
        verb.to_owned()
    }
}

/// What a series counts, such as ``requests to listener `web` ``.
pub(super) fn subject(series: &Series, counts: &Counts) -> String {
    let unit = match series {
        Series::Handshakes(_) => "TLS handshakes with",
        Series::Call { .. } | Series::Service(_) => "calls to",
        _ if counts.datagrams > 0 => "datagrams to",
        Series::Listener(_) | Series::Cluster(_) if counts.latency.count() == 0 => "connections to",
        _ => "requests to",
    };
    format!("{unit} {series}")
}
