//! Explains TCP, UDP and TLS passthrough listeners.
//!
//! A request to explain has no ALPN protocols, so routes that require one are listed as
//! conditional.

use std::time::Duration;

use proxy_config::compiled::{ClientHelloInfo, Split, TlsPassthrough};
use proxy_config::{Domain, normalize_host};

use super::live::LiveState;
use super::request::ExplainRequest;
use super::route::ExplainedRoute;
use super::{Explanation, TriedRoute};

impl Explanation {
    /// Records the target of a TCP or UDP listener, and returns the outcome.
    pub(crate) fn proxy_connection(
        &mut self,
        to: &Split,
        idle_timeout: Option<Duration>,
        live: &dyn LiveState,
    ) -> String {
        self.chosen = Some(ExplainedRoute::for_connection(None, to, idle_timeout, live));
        format!("the connection goes to {to}")
    }

    /// Routes a TLS connection by its SNI, and returns the outcome.
    pub(crate) fn proxy_tls_connection(
        &mut self,
        tls: &TlsPassthrough,
        request: &ExplainRequest,
        live: &dyn LiveState,
    ) -> String {
        let name = match normalize_host(&request.host) {
            Ok(name) => name.into_owned(),
            Err(error) => return format!("closed: invalid server name: {error}"),
        };
        let has_name =
            |names: &[Domain]| names.is_empty() || names.iter().any(|n| n.matches(&name));
        for (index, route) in tls.routes.routes().iter().enumerate() {
            if !route.alpn.is_empty() && has_name(&route.server_names) {
                self.tried.push(TriedRoute {
                    index,
                    conditions: route.to_string(),
                    mismatch: Some("unless the client offers that protocol".to_owned()),
                });
            }
        }
        let found = tls.routes.find(&ClientHelloInfo {
            server_name: Some(&name),
            offers: &|_| false,
        });
        self.host = name;
        match (found, &tls.to) {
            (Some(index), _) => {
                let route = &tls.routes.routes()[index];
                self.tried.push(TriedRoute {
                    index,
                    conditions: route.to_string(),
                    mismatch: None,
                });
                let (to, idle_timeout) = (&route.to, tls.idle_timeout);
                self.chosen = Some(ExplainedRoute::for_connection(
                    Some(index),
                    to,
                    idle_timeout,
                    live,
                ));
                format!("routes[{index}] matches: the connection goes to {to}")
            }
            (None, Some(to)) => {
                self.chosen = Some(ExplainedRoute::for_connection(
                    None,
                    to,
                    tls.idle_timeout,
                    live,
                ));
                format!("no route matches the server name: the connection goes to {to}")
            }
            (None, None) => "closed: no route matches the server name".to_owned(),
        }
    }
}
