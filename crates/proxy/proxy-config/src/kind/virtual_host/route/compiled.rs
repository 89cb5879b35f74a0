//! The form of a route that the proxy runs.

use std::sync::Arc;

use crate::kind::filter::RouteFilters;
use crate::kind::virtual_host::action::Action;
use crate::kind::virtual_host::limits::RouteLimits;
use crate::kind::virtual_host::mirror::Mirror;
use crate::policy::add_slash::AddSlash;
use crate::policy::error_pages::ErrorPages;
use crate::policy::files::Maintenance;
use crate::policy::hash::{HashPolicy, NewCookie};
use crate::policy::headers::HeaderChanges;
use crate::policy::retry::compiled::RetryPolicy;
use crate::policy::rewrite::Rewrite;
use crate::policy::telemetry::Telemetry;
use crate::policy::upgrade::Upgrades;
use crate::value::name::ResourceName;

/// A compiled route.
#[derive(Debug)]
pub struct Route {
    /// The virtual host that it belongs to.
    pub virtual_host: ResourceName,
    /// The position in the virtual host's `routes`, from 0.
    pub index: usize,
    /// The name, which is unique in the virtual host.
    pub name: Option<Arc<str>>,
    /// What the route does with a request.
    pub action: Action,
    /// The path and host rewrite. Shared by all routes that have none.
    pub rewrite: Arc<Rewrite>,
    /// The redirect for the prefix that `rewrite` strips, if it has one.
    pub add_slash: Option<Box<AddSlash>>,
    /// Timeouts and size limits. Shared by adjacent routes with the same values.
    pub limits: Arc<RouteLimits>,
    /// The retry policy. Shared by all routes that use the default.
    pub retry: Arc<RetryPolicy>,
    /// The allowed protocol upgrades.
    pub upgrades: Upgrades,
    /// The hash policies, for clusters that use consistent hashing.
    pub hash: Box<[HashPolicy]>,
    /// The cookie that names a client's endpoint, if sessions are sticky.
    pub sticky: Option<Box<NewCookie>>,
    /// The clusters that receive copies of requests.
    pub mirror: Box<[Mirror]>,
    /// The header mutations of the virtual host, then those of the route.
    pub headers: [Arc<HeaderChanges>; 2],
    /// The error pages of the virtual host, then those of the route.
    pub error_pages: [ErrorPages; 2],
    /// The page that replaces every response while its file exists.
    pub maintenance: Option<Box<Maintenance>>,
    /// Its access logging and trace sampling, with what it inherits from the virtual host.
    pub telemetry: Telemetry,
    /// The filters of the virtual host and the route.
    pub filters: Arc<RouteFilters>,
}
