//! The route section of an explanation: the effective settings of the matching route.

use std::fmt;
use std::time::Duration;

use proxy_config::compiled::{
    Buffering, ErrorPages, HashOn, HttpListener, Route, RouteLimits, SamplingSpec, Split, Telemetry,
};
use proxy_config::decision::{Decision, Handler};
use proxy_config::{Size, Time};
use serde::{Deserialize, Serialize};

use super::headers::ExplainedHeaders;
use super::live::{HashInput, LiveState};
use super::retry::ExplainedRetry;
use super::target::{ExplainedTarget, explain_targets};

/// The route that a request or connection takes, with its effective settings.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ExplainedRoute {
    /// The position in the `routes` of the virtual host or listener; `None` if no route is
    /// involved.
    pub route: Option<usize>,
    /// The route's timeout, or the connection's idle timeout; `None`: no limit.
    pub timeout: Option<Time>,
    /// The timeout ends with the response head.
    #[serde(default)]
    pub timeout_ends_at_head: bool,
    /// The route's idle timeout; `None` if the listener's `stream_idle_timeout` applies.
    #[serde(default)]
    pub idle_timeout: Option<Time>,
    /// The timeout from the request head to the end of the response; `None`: no limit.
    #[serde(default)]
    pub max_stream_duration: Option<Time>,
    /// The cap on a gRPC call's `grpc-timeout`; `0s` means no cap.
    #[serde(default)]
    pub grpc_timeout_max: Option<Time>,
    /// The maximum size of the request body in bytes; `None`: no limit.
    #[serde(default)]
    pub max_request_body: Option<u64>,
    /// The sizes of the body buffers.
    #[serde(default, skip_serializing_if = "is_default")]
    pub buffering: Buffering,
    /// The retry policy; `None` for connections and local replies.
    pub retry: Option<ExplainedRetry>,
    /// The allowed protocol upgrades, separated by commas.
    #[serde(default)]
    pub upgrades: String,
    /// The hash policies.
    #[serde(default)]
    pub hash: Vec<String>,
    /// Whether a cookie keeps each client at its endpoint.
    #[serde(default, skip_serializing_if = "is_default")]
    pub sticky: bool,
    /// The header mutations of the listener, the virtual host and the route.
    #[serde(default)]
    pub headers: ExplainedHeaders,
    /// The error pages, from the most specific level.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub error_pages: Vec<String>,
    /// How access logging and trace sampling differ from Defaults.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub telemetry: Vec<String>,
    /// The mirror clusters with their percentages.
    #[serde(default)]
    pub mirror: Vec<String>,
    /// The target clusters; empty for a local reply.
    pub targets: Vec<ExplainedTarget>,
}

impl ExplainedRoute {
    pub(super) fn new(
        http: &HttpListener,
        decision: &Decision<'_, '_>,
        request: &HashInput<'_>,
        live: &dyn LiveState,
    ) -> Self {
        // The outcome line describes the action and the rewrite, and filters have their own section.
        let Route {
            virtual_host: _,
            index,
            name: _,
            action,
            rewrite: _,
            add_slash: _,
            limits,
            retry,
            upgrades,
            hash,
            sticky,
            mirror,
            headers: [host_headers, route_headers],
            error_pages: [host_pages, route_pages],
            maintenance,
            telemetry,
            filters: _,
        } = &**decision.matched.route;
        let RouteLimits {
            timeout,
            timeout_ends_at_head,
            idle_timeout,
            max_stream_duration,
            grpc_timeout_max,
            body: _,
            enforces_body: _,
            buffering,
        } = **limits;
        let to = (action.split()).filter(|_| !matches!(decision.handler, Handler::Redirect(_)));
        let mut error_pages = error_page_lines([
            ("route", route_pages),
            ("virtual host", host_pages),
            ("listener", &http.error_pages),
        ]);
        error_pages.extend(maintenance.iter().map(ToString::to_string));
        Self {
            route: Some(*index),
            timeout: to.and(timeout).map(Time),
            timeout_ends_at_head: to.is_some() && timeout_ends_at_head,
            idle_timeout: idle_timeout.map(Time),
            max_stream_duration: max_stream_duration.map(Time),
            grpc_timeout_max: to.and(grpc_timeout_max).map(Time),
            max_request_body: limits.enforced_body(),
            buffering: to.map(|_| buffering).unwrap_or_default(),
            retry: to.map(|_| ExplainedRetry::new(retry)),
            upgrades: upgrades.to_string(),
            hash: hash.iter().map(ToString::to_string).collect(),
            sticky: sticky.is_some(),
            headers: ExplainedHeaders::new(&[
                ("listener", &http.headers),
                ("virtual host", host_headers),
                ("route", route_headers),
            ]),
            error_pages,
            telemetry: telemetry_lines(telemetry),
            mirror: mirror.iter().map(ToString::to_string).collect(),
            targets: to.map_or_else(Vec::new, |to| explain_targets(to, Some(request), live)),
        }
    }

    /// Describes where a TCP connection or UDP session goes.
    pub(super) fn for_connection(
        route: Option<usize>,
        to: &Split,
        idle_timeout: Option<Duration>,
        live: &dyn LiveState,
    ) -> Self {
        let targets = explain_targets(to, None, live);
        // The client address is the only hash key that a connection has.
        let hash = match targets.iter().any(ExplainedTarget::hashes) {
            true => vec![HashOn::SourceIp.to_string()],
            false => Vec::new(),
        };
        Self {
            route,
            timeout: idle_timeout.map(Time),
            hash,
            targets,
            ..Self::default()
        }
    }

    /// Whether this describes a connection or session rather than an HTTP request.
    pub(super) fn is_connection(&self) -> bool {
        self.retry.is_none()
    }
}

impl fmt::Display for ExplainedRoute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.headers.fmt(f)?;
        for page in &self.error_pages {
            writeln!(f, "error page for {page}")?;
        }
        for line in &self.telemetry {
            writeln!(f, "{line}")?;
        }
        let has_limits = self.idle_timeout.or(self.max_stream_duration).is_some()
            || self.max_request_body.is_some();
        if self.targets.is_empty() && !has_limits {
            return Ok(());
        }
        let idle = if self.is_connection() { "idle " } else { "" };
        match self.timeout {
            _ if self.targets.is_empty() => {}
            Some(timeout) if self.timeout_ends_at_head => {
                writeln!(f, "timeout {timeout} for the response head")?;
            }
            Some(timeout) => writeln!(f, "{idle}timeout {timeout}")?,
            None => writeln!(f, "no {idle}timeout")?,
        }
        match self.idle_timeout {
            Some(time) if time.0.is_zero() => writeln!(f, "no idle timeout")?,
            Some(time) => writeln!(f, "idle timeout {time}")?,
            None => {}
        }
        match self.grpc_timeout_max {
            Some(time) if time.0.is_zero() => writeln!(f, "grpc-timeout replaces the timeout")?,
            Some(time) => writeln!(f, "grpc-timeout replaces the timeout, up to {time}")?,
            None => {}
        }
        if let Some(time) = self.max_stream_duration {
            writeln!(f, "max stream duration {time}")?;
        }
        if let Some(bytes) = self.max_request_body {
            writeln!(f, "max request body {}", Size(bytes))?;
        }
        self.buffering.fmt(f)?;
        if let Some(retry) = &self.retry {
            retry.fmt(f)?;
        }
        if !self.upgrades.is_empty() {
            writeln!(f, "upgrades: {}", self.upgrades)?;
        }
        if self.sticky {
            writeln!(
                f,
                "sticky: the endpoint that a cookie names takes precedence while it is healthy"
            )?;
        }
        if !self.hash.is_empty() {
            writeln!(f, "hash on {}", self.hash.join("; "))?;
        }
        self.mirror
            .iter()
            .try_for_each(|mirror| writeln!(f, "mirror {mirror}"))?;
        self.targets.iter().try_for_each(|target| {
            target.fmt(f)?;
            if target.hashes() && self.hash.is_empty() {
                return writeln!(
                    f,
                    "  the route has no hash policy: endpoints are picked at random"
                );
            }
            target.fmt_hashed_endpoint(f)
        })
    }
}

/// Each page, with the level that configures it.
pub(super) fn error_page_lines<const N: usize>(levels: [(&str, &ErrorPages); N]) -> Vec<String> {
    let lines = levels.into_iter().flat_map(|(level, pages)| {
        pages
            .entries()
            .iter()
            .map(move |page| format!("{page} ({level})"))
    });
    lines.collect()
}

/// A line for each override.
fn telemetry_lines(telemetry: &Telemetry) -> Vec<String> {
    let SamplingSpec {
        sample_percent,
        client_sampling,
    } = telemetry.sampling.unwrap_or_default();
    let verb = client_sampling.map(|it| if it { "follows" } else { "ignores" });
    let lines = [
        (telemetry.access_log.as_ref()).map(|it| format!("access log: {it}")),
        sample_percent.map(|it| format!("tracing samples {it}%")),
        verb.map(|it| format!("tracing {it} the client's sampling decision")),
    ];
    lines.into_iter().flatten().collect()
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
