//! Applies `escaped_slashes`, and keeps an escaped slash from evading routes and filters.
//!
//! An Authorization judges both meanings of a service call's path. Routes and filters see only the
//! escaped one, although the instance may decode it.

use std::sync::Arc;

use proxy_config::VirtualHost;
use proxy_config::compiled::{EscapedSlashes, Route, UrlRules};
use proxy_config::filter::FilterKind;

use super::context::IncomingRequest;
use super::target::Target;
use crate::protocol::message::HeadError;

impl<'a, 'l> IncomingRequest<'a, 'l> {
    /// The virtual host that routes this request, whose target has `host`.
    pub(crate) fn virtual_host(&self, host: &str) -> Option<&'l Arc<VirtualHost>> {
        let host = self.connection.dialled_host().unwrap_or(host);
        self.listener.router.virtual_host(host)
    }

    /// The target, if the listener and the virtual host accept it.
    #[inline(always)]
    pub(crate) fn target(&self) -> Result<Target<'a>, HeadError> {
        let clients = &self.listener.clients;
        let defaults = &self.routing.config.defaults;
        let rules = clients.url_rules(defaults);
        let mut host = None;
        let target = Target::parse_for_host(self.head, rules, self.connection.is_tls, |name| {
            host = self.virtual_host(name);
            clients.escaped_slashes_of(host?, defaults)
        })?;
        if let Some(host) = host {
            let headers = self.trusted_headers(&target);
            let view = headers.view(&self.head.method, &target);
            let setting = clients.escaped_slashes_of(host, defaults);
            host.check_escaped_slashes(setting, &self.listener.filters, &view)
                .map_err(|error| HeadError::Malformed(error.reply_body()))?;
        }
        if clients.is_transparent()
            && target.path.normalized.contains('%')
            && self.may_evade_filters(&target, rules)
        {
            return Err(HeadError::Malformed(
                "the path has an escaped slash that could evade a route or filter of the Service",
            ));
        }
        Ok(target)
    }

    fn may_evade_filters(&self, target: &Target<'a>, rules: UrlRules) -> bool {
        let rules = UrlRules {
            escaped_slashes: EscapedSlashes::Decode,
            ..rules
        };
        let Ok(decoded) = Target::parse(self.head, rules, self.connection.is_tls) else {
            return true;
        };
        if decoded.path.normalized == target.path.normalized {
            return false;
        }
        let headers = self.trusted_headers(target);
        let [taken, meant] =
            [target, &decoded].map(|it| headers.find_route(self.listener, &self.head.method, it));
        match (taken, meant) {
            (None, _) => false,
            (Some(taken), _) if judges_paths(taken) => true,
            (Some(taken), Some(meant)) => {
                !Arc::ptr_eq(taken, meant)
                    && (!meant.filters.is_empty() || meant.action.split().is_none())
            }
            (Some(_), None) => true,
        }
    }
}

fn judges_paths(route: &Route) -> bool {
    let mut filters = route.filters.chain(&[]);
    filters.any(|it| matches!(it.kind, FilterKind::Authorize(_) | FilterKind::ExtAuthz(_)))
}
