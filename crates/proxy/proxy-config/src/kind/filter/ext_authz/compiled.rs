//! The settings of `ext_authz` as the proxy runs them.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use http::StatusCode;
use http_head::HeaderList;

use super::headers::HeaderPatterns;
use super::sign_in::SignIn;
use crate::value::name::ResourceName;
use crate::value::units::{Size, Time};
use crate::value::url::HttpUrl;

/// A compiled `ext_authz` filter.
#[derive(Debug, PartialEq, Eq)]
pub struct ExtAuthz {
    /// Where checks are sent.
    pub service: Service,
    /// The protocol, with the settings that only it has.
    pub protocol: Protocol,
    /// The time limit of one check.
    pub timeout: Duration,
    /// Whether a request is allowed if the service fails.
    pub fail_open: bool,
    /// The status for a request whose check failed.
    pub status_on_error: StatusCode,
    /// The request headers that the service receives.
    pub request_headers: HeaderPatterns,
    /// Fixed headers for each check. They may be credentials.
    pub service_headers: HeaderList,
    /// The request headers that only the service may set.
    pub upstream_headers: HeaderPatterns,
    /// `None` if the service receives no body.
    pub body: Option<BodySettings>,
}

/// The location of an authorization service.
#[derive(Debug, PartialEq, Eq)]
pub enum Service {
    /// A cluster on this node.
    Cluster(ResourceName),
    /// A URL.
    Url(HttpUrl),
}

/// The protocol of an authorization service, with its settings.
#[derive(Debug, PartialEq, Eq)]
pub enum Protocol {
    /// Envoy's HTTP protocol, or forward auth.
    Http(HttpProtocol),
    /// `envoy.service.auth.v3`.
    Grpc(GrpcProtocol),
}

/// The settings of the HTTP protocol.
#[derive(Debug, PartialEq, Eq)]
pub struct HttpProtocol {
    /// Whether each check is a GET of `path_prefix` alone, and any 2xx allows the request.
    pub is_forward_auth: bool,
    /// What precedes the request's path in a check. It may have a query.
    pub path_prefix: Box<str>,
    /// Where a browser is redirected after a 401.
    pub sign_in: Option<SignIn>,
    /// The headers of a denial that the client receives.
    pub client_headers_on_denial: HeaderPatterns,
    /// The headers of an approval that the client receives.
    pub client_headers_on_success: HeaderPatterns,
}

/// The settings of the gRPC protocol.
#[derive(Debug, PartialEq, Eq)]
pub struct GrpcProtocol {
    /// Sent with each check.
    pub context_extensions: BTreeMap<String, String>,
}

/// How much of a request body the service receives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BodySettings {
    /// The most that is sent.
    pub bytes_max: usize,
    /// Whether a larger body is truncated, rather than rejected.
    pub allow_partial: bool,
    /// Whether a gRPC check has the body as bytes, rather than as text.
    pub pack_as_bytes: bool,
}

impl ExtAuthz {
    /// The clusters that the filter calls.
    pub fn clusters(&self) -> impl Iterator<Item = &ResourceName> {
        match &self.service {
            Service::Cluster(name) => Some(name),
            Service::Url(_) => None,
        }
        .into_iter()
    }
}

impl fmt::Display for ExtAuthz {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match &self.protocol {
            Protocol::Http(http) if http.is_forward_auth => "forward auth at ",
            Protocol::Http(_) => "HTTP check at ",
            Protocol::Grpc(_) => "gRPC check at ",
        })?;
        match &self.service {
            Service::Cluster(name) => write!(f, "cluster {name}")?,
            Service::Url(url) => write!(f, "{url}")?,
        }
        if let Some(body) = self.body {
            write!(f, " with up to {} of the body", Size(body.bytes_max as u64))?;
        }
        if let Protocol::Http(http) = &self.protocol
            && let Some(page) = &http.sign_in
        {
            let own = page.follows_location.then_some("its Location");
            let targets = Vec::from_iter(own.into_iter().chain(page.location_prefix.as_deref()));
            write!(f, ", a 401 redirects to {}", targets.join(" or "))?;
        }
        write!(f, ", timeout {}, ", Time(self.timeout))?;
        match self.fail_open {
            true => f.write_str("fails open"),
            false => write!(f, "fails closed with {}", self.status_on_error.as_u16()),
        }
    }
}
