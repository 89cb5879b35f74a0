//! Connection lifetime, TCP keepalive and HTTP/2 PING keepalive.

use std::ops::RangeInclusive;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::policy::upstream_http::UpstreamHttp;
use crate::validation::Validator;
use crate::value::units::Time;

// The ranges that Linux accepts.
const KEEPALIVE_SECONDS: RangeInclusive<u64> = 1..=32_767;
const KEEPALIVE_PROBES: RangeInclusive<u32> = 1..=127;

/// Lifetime and keepalive of upstream connections. A change applies to new connections only.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ConnectionsSpec {
    /// The number of requests after which a connection is closed. `1` disables reuse.
    ///
    /// Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_requests_per_connection: Option<u32>,
    /// The age after which a connection gets no new requests and is closed once idle. Lets traffic
    /// reach servers that were added behind the same address.
    ///
    /// Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_connection_duration: Option<Time>,
    /// TCP keepalive, which then alone decides when a quiet connection ends. `{}` uses the system's
    /// settings.
    ///
    /// Default: a silent connection ends after 30 s if another endpoint works, or else after 15 minutes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tcp_keepalive: Option<TcpKeepaliveSpec>,
    /// For `http: h2` and `auto`: HTTP/2 PING keepalive.
    ///
    /// Default: disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connection_keepalive: Option<ConnectionKeepaliveSpec>,
}

/// HTTP/2 PING keepalive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ConnectionKeepaliveSpec {
    /// The time from connecting, or from the last acknowledgement, to the next PING.
    pub interval: Time,
    /// The timeout for the acknowledgement. When it expires, the connection is closed with all its
    /// streams.
    pub timeout: Time,
}

/// TCP keepalive.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TcpKeepaliveSpec {
    /// The idle time before the first probe, in whole seconds, 1s to 32767s.
    ///
    /// Default: the system's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keepalive_time: Option<Time>,
    /// The time between probes, in whole seconds, 1s to 32767s.
    ///
    /// Default: the system's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keepalive_interval: Option<Time>,
    /// The number of unanswered probes that closes the connection, 1 to 127.
    ///
    /// Default: the system's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keepalive_probes: Option<u32>,
}

impl ConnectionsSpec {
    pub(crate) fn validate(&self, http: UpstreamHttp, at: Validator<'_>) {
        let Self {
            max_requests_per_connection,
            max_connection_duration,
            tcp_keepalive,
            connection_keepalive,
        } = self;
        at.field("max_requests_per_connection")
            .nonzero(*max_requests_per_connection);
        at.field("max_connection_duration")
            .nonzero_time(*max_connection_duration);
        if let Some(keepalive) = connection_keepalive {
            let at = at.field("connection_keepalive");
            at.reject_if(
                http == UpstreamHttp::H1,
                "HTTP/1.1 has no PING; use `tcp_keepalive`, or `http: h2` if the endpoints \
                 support it",
            );
            keepalive.validate(at);
        }
        if let Some(keepalive) = tcp_keepalive {
            keepalive.validate(at.field("tcp_keepalive"));
        }
    }

    pub(crate) fn compile(&self) -> Connections {
        let Self {
            max_requests_per_connection,
            max_connection_duration,
            tcp_keepalive,
            connection_keepalive,
        } = self;
        Connections {
            max_requests: *max_requests_per_connection,
            max_duration: max_connection_duration.map(|time| time.0),
            tcp_keepalive: tcp_keepalive.as_ref().map(TcpKeepaliveSpec::compile),
            keepalive: connection_keepalive
                .as_ref()
                .map(ConnectionKeepaliveSpec::compile),
        }
    }
}

impl ConnectionKeepaliveSpec {
    pub(crate) fn validate(&self, at: Validator<'_>) {
        let Self { interval, timeout } = *self;
        at.field("interval").nonzero_time(Some(interval));
        at.field("timeout").nonzero_time(Some(timeout));
    }

    pub(crate) fn compile(&self) -> ConnectionKeepalive {
        let Self { interval, timeout } = *self;
        ConnectionKeepalive {
            interval: interval.0,
            timeout: timeout.0,
        }
    }
}

impl TcpKeepaliveSpec {
    fn validate(&self, at: Validator<'_>) {
        let Self {
            keepalive_time,
            keepalive_interval,
            keepalive_probes,
        } = *self;
        let is_invalid = |time: Time| {
            time.0.subsec_nanos() > 0 || !KEEPALIVE_SECONDS.contains(&time.0.as_secs())
        };
        for (field, time) in [
            ("keepalive_time", keepalive_time),
            ("keepalive_interval", keepalive_interval),
        ] {
            at.field(field).reject_if(
                time.is_some_and(is_invalid),
                "not supported by the kernel; set whole seconds, 1s to 32767s",
            );
        }
        at.field("keepalive_probes")
            .in_range(keepalive_probes, KEEPALIVE_PROBES);
    }

    fn compile(&self) -> TcpKeepalive {
        let Self {
            keepalive_time,
            keepalive_interval,
            keepalive_probes,
        } = *self;
        TcpKeepalive {
            time: keepalive_time.map(|time| time.0),
            interval: keepalive_interval.map(|time| time.0),
            probes: keepalive_probes,
        }
    }
}

/// Lifetime and keepalive of a cluster's upstream connections.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Connections {
    /// The number of requests after which a connection is closed; `None` means no limit.
    pub max_requests: Option<u32>,
    /// The age after which a connection gets no new requests; `None` means no limit.
    pub max_duration: Option<Duration>,
    /// TCP keepalive; `None` leaves it to the proxy.
    pub tcp_keepalive: Option<TcpKeepalive>,
    /// HTTP/2 PING keepalive; `None` disables it.
    pub keepalive: Option<ConnectionKeepalive>,
}

/// HTTP/2 PING keepalive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionKeepalive {
    /// The time from the last acknowledgement to the next PING.
    pub interval: Duration,
    /// The timeout for the acknowledgement.
    pub timeout: Duration,
}

/// TCP keepalive. A field that is `None` keeps the kernel's default.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TcpKeepalive {
    /// The idle time before the first probe.
    pub time: Option<Duration>,
    /// The time between probes.
    pub interval: Option<Duration>,
    /// The number of unanswered probes that closes the connection.
    pub probes: Option<u32>,
}
