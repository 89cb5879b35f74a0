//! One check: what it tests, and what a failure means.

use std::fmt::Display;
use std::sync::Arc;

use mesh_report::report::CheckFinding;
use proxy_config::Address;
use proxy_config::compiled::{
    Cluster, DiscoveryTarget, Endpoint, Files, HealthCheck, Labels, Listener, SpanExport,
};
use proxy_filters::Provider;

use crate::certificates::settings::TlsServer;

pub(super) struct Check {
    /// Its message names what is checked.
    pub(super) subject: CheckFinding,
    pub(super) test: Test,
    pub(super) expected: Expected,
}

pub(super) enum Test {
    Listening(Arc<Listener>),
    Handshake(Handshake),
    Connects(Dial),
    Selects(Selection),
    Calls(Call),
    /// The node can serve the root and the fallback.
    Files(Arc<Files>),
    /// The cluster has such an endpoint, which cannot be dialed.
    Exists(Arc<Cluster>, Choice),
    /// Always fails with this reason.
    Impossible(String),
}

/// When a failure is the change's.
pub(super) enum Expected {
    ToPass,
    /// If this test of the earlier config passes.
    AsBefore(Box<Test>),
    /// Never. It is only reported.
    Nothing,
}

/// A name gets a valid certificate.
#[derive(Clone)]
pub(super) struct Handshake {
    pub(super) name: String,
    pub(super) server: TlsServer,
    /// The chain must be as complete as this one's.
    pub(super) earlier: Option<TlsServer>,
}

/// One of the chosen endpoints accepts a connection.
#[derive(Clone)]
pub(super) struct Dial {
    pub(super) cluster: Arc<Cluster>,
    pub(super) choice: Choice,
    /// The version of the cluster whose TLS and PROXY protocol settings are used.
    pub(super) settings: Arc<Cluster>,
    /// The health check to pass, instead of only connecting.
    pub(super) probe: Option<Box<HealthCheck>>,
}

/// An outside party works with these settings.
pub(super) enum Call {
    Filter {
        provider: Provider,
        namespace: Arc<str>,
        /// One that the filter serves.
        host: String,
    },
    Collector(Box<SpanExport>),
}

/// No excluded endpoint starts to take traffic, and panic mode does not start.
pub(super) struct Selection {
    pub(super) old: Arc<Cluster>,
    pub(super) new: Arc<Cluster>,
    /// With `None` for all endpoints.
    pub(super) subsets: Vec<Option<Labels>>,
    /// The old probe is known to have worked, even if all these endpoints fail it.
    pub(super) passed_elsewhere: bool,
}

/// Some endpoints of a cluster.
#[derive(Clone)]
pub(super) enum Choice {
    All,
    Listed(Vec<Endpoint>),
    Discovered(DiscoveryTarget),
    /// Those that the load balancer prefers for this subset.
    Balanced(Option<Labels>),
    /// A Service's instances at other addresses than these.
    InstancesExcept(Vec<Address>),
}

/// A failed attempt.
pub(super) struct Failure {
    pub(super) cause: String,
    pub(super) kind: FailureKind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FailureKind {
    Plain,
    /// What is missing may be on its way.
    Pending,
    /// The result speaks neither for nor against the config.
    Unclear,
    /// The config is wrong, even if the earlier one is too.
    Certain,
}

impl Check {
    /// Lower for the checks that more likely find a regression.
    pub(super) fn rank(&self) -> u8 {
        match (&self.expected, &self.test) {
            (Expected::Nothing, _) => 3,
            (_, Test::Handshake(it)) if it.server.context.has_certificate_for(&it.name) => 2,
            (_, Test::Handshake(it)) if it.server.listener.issuer().is_some() => 1,
            _ => 0,
        }
    }
}

impl Expected {
    pub(super) fn to_pass_if(condition: bool) -> Self {
        if condition {
            Self::ToPass
        } else {
            Self::Nothing
        }
    }
}

impl Failure {
    pub(super) fn new(cause: impl Display) -> Self {
        Self {
            cause: cause.to_string(),
            kind: FailureKind::Plain,
        }
    }

    pub(super) fn unclear(cause: &str) -> Self {
        Self {
            cause: cause.to_owned(),
            kind: FailureKind::Unclear,
        }
    }

    pub(super) fn pending(cause: &str) -> Self {
        Self {
            cause: cause.to_owned(),
            kind: FailureKind::Pending,
        }
    }
}

impl From<&str> for Failure {
    fn from(cause: &str) -> Self {
        Self::new(cause)
    }
}
