//! What a client of the admin port may read.

use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;

use mesh_report::view::{MonitorAccess, ViewName};
use tls::ClientIdentity;

/// Why a client with [`Access::Status`] is denied a page or view.
pub const VIEW_DENIED: &str =
    "the role monitor may not see the config or single requests; log in with a viewer token";

/// The pages that a client may read. Each level includes the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    /// `/ready`, without the reason for its status.
    Health,
    /// `/metrics`.
    Metrics,
    /// The status, and the parts of the dashboard that show only names, states and figures.
    Status,
    /// The config, and failed requests.
    Full,
}

impl Access {
    /// The access that the view `name` requires. An unknown view needs full access.
    pub fn for_view(name: &str) -> Self {
        match monitor_access(name) {
            MonitorAccess::Allowed | MonitorAccess::Restricted { .. } => Self::Status,
            MonitorAccess::Denied => Self::Full,
        }
    }

    /// The parameter that keeps the config out of the view `name`, for a client without full
    /// access. It must come last, to override the client's own.
    pub fn restriction(name: &str) -> Option<(String, String)> {
        match monitor_access(name) {
            MonitorAccess::Restricted { parameter, value } => {
                Some((parameter.to_owned(), value.to_owned()))
            }
            MonitorAccess::Allowed | MonitorAccess::Denied => None,
        }
    }
}

fn monitor_access(view: &str) -> MonitorAccess {
    let view = view.parse::<ViewName>();
    view.map_or(MonitorAccess::Denied, |it| it.spec().monitors)
}

/// A request that was denied.
pub struct Denial<'a> {
    /// What the client's handshake proved.
    pub client: &'a ClientIdentity,
    /// The name of its identity, if the guard knows it.
    pub name: Option<String>,
    /// The client's address.
    pub source: SocketAddr,
    /// The HTTP method.
    pub method: &'a str,
    /// The path, without the query.
    pub path: &'a str,
}

/// Resolves when the certificate of a connection's client is no longer accepted.
pub type Revoked = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Decides access by the client's certificate.
pub trait AdminGuard: Send + Sync + 'static {
    /// Called for every request, so that a revoked identity loses access on open connections too.
    /// `None` leaves the decision to the client's address.
    fn access(&self, client: &ClientIdentity) -> Option<Access>;

    /// Called once for each connection, before its handshake. When the future resolves, the
    /// connection is closed, so that the client reconnects with its renewed certificate.
    fn revoked(&self, client: &ClientIdentity) -> Revoked;

    /// The name of the client's identity.
    fn name(&self, _client: &ClientIdentity) -> Option<String> {
        None
    }
}

/// A client's access, and the rule that decided it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Grant {
    ByIdentity(Access),
    ByAddress(Access),
}

impl Grant {
    pub(crate) fn by_address(client: IpAddr, trusts_remote_clients: bool) -> Self {
        if trusts_remote_clients || client.to_canonical().is_loopback() {
            Self::ByAddress(Access::Full)
        } else {
            Self::ByAddress(Access::Metrics)
        }
    }

    /// Returns the message for the client if it has less than `required`.
    pub(crate) fn check(self, required: Access) -> Result<(), &'static str> {
        match self {
            Self::ByIdentity(access) | Self::ByAddress(access) if access >= required => Ok(()),
            Self::ByIdentity(Access::Status) => Err(VIEW_DENIED),
            Self::ByIdentity(_) => Err(
                "this page needs the certificate of a login or a server of the mesh; \
                 connect over https with the files that `skein env` names",
            ),
            Self::ByAddress(_) => Err(
                "only /ready and /metrics are served to remote clients; connect over loopback, or \
                 start the node with --admin-trusted-ca-file and present a client certificate",
            ),
        }
    }

    /// Whether `/ready` includes its reason, which can name resources, files and other nodes.
    pub(crate) fn includes_details(self) -> bool {
        matches!(
            self,
            Self::ByAddress(_) | Self::ByIdentity(Access::Status | Access::Full)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_view_that_no_node_has_needs_full_access() {
        for name in ["", "keys", "store", "Overview", "overview/"] {
            assert_eq!(Access::for_view(name), Access::Full, "{name}");
        }
    }

    #[test]
    fn only_loopback_clients_are_trusted_by_default() {
        let trusts = |ip: &str| {
            let grant = Grant::by_address(ip.parse().unwrap(), false);
            grant.check(Access::Full).is_ok()
        };
        assert!(trusts("127.0.0.2") && trusts("::1") && trusts("::ffff:127.0.0.1"));
        assert!(!trusts("192.0.2.1") && !trusts("::ffff:192.0.2.1"));
    }
}
