//! Removes what a client sent in the headers that an upstream trusts because filters set them.
//!
//! This happens once, before any filter runs, and also for the filters that the route skips, and
//! for those of the host's other routes to the same upstream. The cookies of a skipped `oidc` filter
//! are removed too.

use std::sync::Arc;
use std::task::{Context, Poll};

use http_head::{Field, Token};
use proxy_config::filter::ext_authz::HeaderPatterns;
use proxy_config::filter::{FilterKind, is_credential_header};
use proxy_filters::{BodyChunk, BodyFilter, remove_oidc_cookies};

use super::stage::{BodyStage, Stage};
use crate::http::reply::LocalReply;
use crate::http::request::context::RequestContext;
use crate::protocol::lookalikes::is_proxy_controlled;
use crate::protocol::message::Framing;

/// Cleans the request head. Returns the stage that cleans its trailers, if it may have any.
pub(super) fn remove_forgeries(context: &mut RequestContext<'_>) -> Option<ForgedTrailers> {
    let (listener, route) = (context.listener, context.route);
    for filter in listener.filters.iter().chain(route.filters.host.iter()) {
        if matches!(filter.kind, FilterKind::Oidc(_))
            && route.filters.skips(filter)
            && context.head.headers.contains_key(Token::Cookie)
        {
            remove_oidc_cookies(&filter.id, context.head.headers_mut());
        }
    }
    let all = [&listener.filters, &route.filters.host, &route.filters.own];
    let kinds = all
        .into_iter()
        .flat_map(|list| list.iter().map(|it| &it.kind));
    let vouching = kinds.filter(|kind| kind.vouches_for_any());
    let shared = &route.filters.upstream_identity;
    if shared.is_none() {
        vouching.clone().next()?;
    }
    let is_forged = |field: Field<'_>| is_forged(field, vouching.clone(), shared.as_deref());
    if context.head.headers.fields().any(is_forged) {
        context.head.headers_mut().retain(|field| !is_forged(field));
    }
    (context.framing != Framing::Empty).then(|| ForgedTrailers {
        filters: vouching.cloned().collect(),
        shared: shared.clone(),
    })
}

fn is_forged<'a>(
    field: Field<'_>,
    mut filters: impl Iterator<Item = &'a FilterKind>,
    shared: Option<&HeaderPatterns>,
) -> bool {
    let name = field.name().as_str();
    let is_trusted = filters.any(|filter| filter.vouches_for(name))
        || shared.is_some_and(|it| it.matches_lookalike(name) && !is_credential_header(name));
    is_trusted && name != "host" && !is_proxy_controlled(name)
}

/// Removes those names from the trailers, which some servers merge into the headers.
#[derive(Clone)]
pub(super) struct ForgedTrailers {
    filters: Vec<FilterKind>,
    shared: Option<Arc<HeaderPatterns>>,
}

impl Stage for ForgedTrailers {
    fn request_body(&self, _: &RequestContext<'_>) -> Option<BodyStage> {
        Some(Box::new(self.clone()))
    }
}

impl BodyFilter<LocalReply> for ForgedTrailers {
    fn poll_chunk(
        &mut self,
        _: &mut Context<'_>,
        chunk: &mut BodyChunk,
    ) -> Poll<Result<(), Box<LocalReply>>> {
        if let Some(trailers) = &mut chunk.trailers {
            trailers.retain(|field| !is_forged(field, self.filters.iter(), self.shared.as_deref()));
        }
        Poll::Ready(Ok(()))
    }

    fn preserves_length(&self) -> bool {
        true
    }
}
