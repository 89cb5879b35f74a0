//! What one config does with one sampled request or connection.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::SystemTime;

use mesh_report::report::{FlowKey, Outcome};
use proxy_config::compiled::{
    Cluster, CompiledConfig, Endpoint, Files, Listener, Route, Service, ServicePort, Split, Via,
};
use proxy_config::filter::FilterConfig;
use proxy_filters::predict::Prediction;

use crate::files::error::FileError;
use crate::files::name::FileName;
use crate::files::node::FileInfo;
use crate::sample::shape::Shape;
use crate::stats::flows::FlowParts;

/// What a replay needs to know besides the config.
pub(crate) trait NodeState {
    fn now(&self) -> SystemTime;

    /// What a TLS listener presents to a client that has connected to `local`.
    fn certificate(&self, listener: &Listener, name: Option<&str>, local: IpAddr) -> Certificate;

    /// The running cluster with this key, including its discovered endpoints.
    fn cluster(&self, key: &str) -> Option<Arc<Cluster>>;

    /// Whether a connection of `cluster` to `endpoint` is known to be refused.
    fn refuses(&self, cluster: &Cluster, endpoint: &Endpoint) -> bool;

    /// How this node's disk would serve `name`.
    fn file(&self, files: &Arc<Files>, name: FileName) -> Result<FileInfo, FileError>;

    /// The text of the file that `/` gets.
    fn start_page(&self, files: &Arc<Files>) -> Option<String>;
}

/// A listener's certificate, as a client would judge it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Certificate {
    Valid {
        issuer: String,
    },
    /// Only a client that does not verify it connects. The text gives the reason.
    Invalid(&'static str),
    /// The listener ends the handshake.
    Missing,
    Unknown(&'static str),
}

pub(super) struct Trace<'a> {
    pub(super) shape: &'a Shape,
    pub(super) config: &'a CompiledConfig,
    pub(super) node: &'a dyn NodeState,
    /// The name of the listener in flows. Those of service calls are no resource.
    pub(super) label: Option<Arc<str>>,
    pub(super) listener: Option<&'a Listener>,
    pub(super) certificate: Option<Certificate>,
    pub(super) route: Option<&'a Arc<Route>>,
    /// The route is for this path in particular, and not for everything below a shorter one.
    pub(super) names_path: bool,
    pub(super) filters: Prediction<'a>,
    /// The filter that verifies the credentials in the running config, if this is another.
    pub(super) verifier_today: Option<&'a FilterConfig>,
    /// Where a redirect leads, if it can be followed.
    pub(super) landing: Option<Landing>,
    /// Routes that may have matched first. The trace assumes that they did not.
    pub(super) undecided_routes: Vec<UndecidedRoute>,
    /// Filters that may have refused. The trace assumes that they did not.
    pub(super) undecided_filters: Vec<&'a FilterConfig>,
    /// The config trusts forwarded headers that the sample does not have.
    pub(super) lacks_forwarded_headers: bool,
    /// The share of the traffic that injected faults abort.
    pub(super) aborted: Option<(f64, Failure)>,
    /// The path that the upstream gets.
    pub(super) upstream_path: String,
    pub(super) end: End<'a>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct UndecidedRoute {
    /// Such as `header x-version`.
    pub(super) input: String,
    /// Its conditions and action, to recognize it in another config. It is never shown.
    pub(super) identity: String,
}

#[derive(Debug)]
pub(super) enum End<'a> {
    Fail(Failure),
    Forward(Split),
    Respond(u16),
    File {
        files: Arc<Files>,
        /// `None` if the disk or the sample cannot show whether the file exists.
        via: Option<Via>,
    },
    Redirect {
        status: u16,
        location: String,
    },
    /// A call is handed to an instance on this node.
    Deliver(&'a Service, &'a ServicePort),
    /// The listener's protocol is not the sampled one, but may suit the client.
    OtherProtocol,
    /// A call that the caller's node would not have sent, and reports itself.
    NotSent,
}

impl End<'_> {
    pub(super) fn is_fallback(&self) -> bool {
        matches!(self, Self::File { via, .. } if *via == Some(Via::Fallback))
    }
}

/// The end of a series of redirects.
pub(super) enum Landing {
    Loop,
    Fail(String),
    /// A file or a direct response.
    Local,
    Fallback,
    Forward {
        split: Split,
        host: String,
        path: String,
        upstream_path: String,
    },
}

#[derive(Debug, Clone)]
pub(super) struct Failure {
    pub(super) outcome: Outcome,
    pub(super) scope: Scope,
    pub(super) text: String,
    /// The config has a rule whose purpose is to reject or redirect this traffic.
    pub(super) is_deliberate: bool,
}

/// What the traffic that shares a result has in common.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    Port,
    ServerName,
    Request,
}

impl<'a> Trace<'a> {
    pub(super) fn new(
        shape: &'a Shape,
        config: &'a CompiledConfig,
        node: &'a dyn NodeState,
    ) -> Self {
        Self {
            shape,
            config,
            node,
            label: None,
            listener: None,
            certificate: None,
            route: None,
            names_path: false,
            filters: Prediction::default(),
            verifier_today: None,
            landing: None,
            undecided_routes: Vec::new(),
            undecided_filters: Vec::new(),
            lacks_forwarded_headers: false,
            aborted: None,
            upstream_path: String::new(),
            end: End::NotSent,
        }
    }

    /// The namespace that decides where the traffic goes.
    pub(super) fn owner(&self) -> Option<&str> {
        let host = self.route.map(|it| &it.virtual_host);
        Some(&host.or_else(|| self.listener.map(|it| &it.name))?.namespace)
    }

    /// The flow that counts the traffic when it goes to `cluster`.
    pub(super) fn flow(&self, cluster: Option<&Arc<Cluster>>) -> Option<FlowKey> {
        let parts = FlowParts {
            listener: self.label.as_ref()?,
            route: self.route,
            cluster: cluster.map(|cluster| &cluster.key),
        };
        Some(parts.key())
    }
}

impl Failure {
    pub(super) fn new(outcome: Outcome, scope: Scope, text: impl Into<String>) -> Self {
        let text = text.into();
        Self {
            outcome,
            scope,
            text,
            is_deliberate: false,
        }
    }

    pub(super) fn deliberate(self) -> Self {
        Self {
            is_deliberate: true,
            ..self
        }
    }

    /// An error response. `reason` may be empty.
    pub(super) fn request(outcome: Outcome, text: impl Into<String>) -> Self {
        Self::new(outcome, Scope::Request, text)
    }

    pub(super) fn status(status: u16, reason: &str) -> Self {
        let outcome = match status {
            500.. => Outcome::Error,
            _ => Outcome::ClientError,
        };
        let separator = if reason.is_empty() { "" } else { ": " };
        Self::new(
            outcome,
            Scope::Request,
            format!("{status}{separator}{reason}"),
        )
    }
}
