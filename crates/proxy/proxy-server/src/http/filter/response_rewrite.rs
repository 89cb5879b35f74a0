//! The stage for a route's `rewrite.response`. It sees the response before any other stage.

use std::cell::OnceCell;

use proxy_config::compiled::{Cluster, Origins, ResponseRewrite};
use proxy_filters::{Request as _, Response};

use super::stage::{Decision, Stage};
use crate::http::request::context::RequestContext;
use crate::http::request::head::CowHead;

/// Rewrites the redirects and cookies of an upstream's response.
pub(super) struct ResponseRewriter<'r> {
    rewrite: &'r ResponseRewrite,
    /// The host that the chosen cluster got. Mirrors come later, and leave it as it is.
    forwarded_host: OnceCell<String>,
}

impl<'r> ResponseRewriter<'r> {
    /// `None` unless the route enables it.
    pub(super) fn for_request(context: &RequestContext<'r>) -> Option<Self> {
        Some(Self {
            rewrite: context.route.rewrite.response.as_ref()?,
            forwarded_host: OnceCell::new(),
        })
    }
}

impl Stage for ResponseRewriter<'_> {
    fn on_upstream_request(
        &self,
        context: &RequestContext<'_>,
        _: &Cluster,
        head: &mut CowHead<'_>,
    ) {
        let data = context.filter_data.as_ref();
        let edited = data.and_then(|data| data.host.as_deref());
        let host = edited.unwrap_or(context.target.host);
        let change = &context.route.rewrite.host;
        let host = change.apply(host, |name| head.headers.get(name)?.to_str().ok());
        self.forwarded_host.get_or_init(|| host.to_owned());
    }

    fn on_response<'a>(
        &'a self,
        context: &'a RequestContext<'_>,
        response: &'a mut Response<'_>,
    ) -> Decision<'a> {
        if let (Some(label), Some(upstream)) = (response.endpoint, &context.upstream)
            && ResponseRewrite::applies_to(response.headers)
        {
            let endpoint = upstream.endpoints.iter().find(|it| *it.label == *label);
            let hosts = [
                self.forwarded_host.get().map(String::as_str),
                // The label of a service instance starts with its node.
                label.rsplit('/').next(),
                endpoint.and_then(|it| it.hostname.as_deref()),
            ];
            let origins = Origins {
                client_scheme: context.scheme(),
                client_host: context.target.host,
                is_upstream_tls: upstream.cluster.tls.is_some(),
                upstream_hosts: &hosts.map(Option::unwrap_or_default),
            };
            self.rewrite.apply(response.headers, &origins);
        }
        Decision::Continue
    }
}
