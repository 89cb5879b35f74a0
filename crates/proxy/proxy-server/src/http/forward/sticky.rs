//! Sticky sessions: a cookie names the endpoint that serves a client.
//!
//! Its name stands for the cluster, so that the routes of a host do not overwrite each other's
//! cookies. Name and value are hashes under the mesh's secret: every node reads them, and a client
//! can neither learn an address nor name an endpoint that it was never given.
//!
//! A client can hold cookies for several clusters of a split, so a further cookie names its cluster.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use aws_lc_rs::hmac;
use http::HeaderValue;
use http_head::{HeaderList, Token};
use proxy_config::compiled::{Labels, Split, SplitTarget};

use super::affinity::cookie;
use super::request::UpstreamRequest;
use crate::cluster::Upstream;
use crate::http::request::context::RequestContext;

/// The target of `split` that has the client's endpoint.
#[inline(never)]
pub(super) fn target<'a>(
    context: &RequestContext<'_>,
    split: &'a Split,
) -> Option<&'a SplitTarget> {
    let sent = split_cookie_name(context, split).and_then(|name| sent_token(context, &name));
    let is_named = |target: &&SplitTarget| {
        sent.is_some_and(|sent| sent == cluster_token(context, &target.cluster.key))
    };
    let named = split.targets.iter().filter(is_named);
    named.chain(split.targets.iter()).find(|target| {
        let upstream = context.routing.upstream(&target.cluster);
        upstream.is_some_and(|it| endpoint(context, &it, target.subset.as_ref()).is_some())
    })
}

/// The endpoint that the request's cookie names, if it is in `subset` and can take requests.
#[inline(never)]
pub(super) fn endpoint(
    context: &RequestContext<'_>,
    upstream: &Upstream,
    subset: Option<&Labels>,
) -> Option<usize> {
    let sent = sent_token(context, &cookie_name(context, upstream, subset))?;
    let tokens = upstream.sticky_tokens.get_or_init(|| {
        let endpoints = upstream.endpoints.iter();
        let tokens = endpoints.map(|endpoint| token(context, upstream, endpoint.address));
        tokens.zip(0..).collect()
    });
    let (group, index) = (upstream.group(subset)?, *tokens.get(&sent)?);
    upstream.can_serve(group, index).then_some(index)
}

/// Sets the cookies in a response from `endpoint`, except those that the client has sent.
#[inline(never)]
pub(super) fn set_cookie(request: &UpstreamRequest<'_>, endpoint: usize, headers: &mut HeaderList) {
    let (context, upstream) = (request.context, request.upstream);
    let is_balanced = request.instance_name.is_none() && !request.is_mirror;
    let Some(new) = context.route.sticky.as_ref().filter(|_| is_balanced) else {
        return;
    };
    let mut set = |name: String, token: u64| {
        if sent_token(context, &name) != Some(token)
            && let Ok(value) = HeaderValue::try_from(new.header(&name, &format!("{token:016x}")))
        {
            headers.append(Token::SetCookie, value);
        }
    };
    let token = token(context, upstream, upstream.endpoints[endpoint].address);
    set(cookie_name(context, upstream, request.subset), token);
    if let Some(split) = context.route.action.split()
        && let Some(name) = split_cookie_name(context, split)
    {
        set(name, cluster_token(context, &upstream.cluster.key));
    }
}

/// `None` unless `split` has several clusters. Their weights and their order do not change it.
fn split_cookie_name(context: &RequestContext<'_>, split: &Split) -> Option<String> {
    let keys = || {
        let weighted = split.targets.iter().map(|target| &target.cluster.key);
        weighted.chain(split.zero_weight.iter()).map(|key| &**key)
    };
    let first = keys().next()?;
    keys().any(|key| key != first).then(|| {
        let sorted = Vec::from_iter(BTreeSet::from_iter(keys()));
        hashed_name(context, &format!("sticky split {}", sorted.join(" ")))
    })
}

/// The subsets of a split share one cookie, so that starting a canary moves no session.
fn cookie_name(
    context: &RequestContext<'_>,
    upstream: &Upstream,
    subset: Option<&Labels>,
) -> String {
    let is_split = (context.route.action.split()).is_some_and(|split| split.targets.len() > 1);
    let subset = subset.filter(|_| !is_split).map(ToString::to_string);
    let text = format!(
        "sticky name {} {}",
        upstream.cluster.key,
        subset.unwrap_or_default()
    );
    hashed_name(context, &text)
}

fn hashed_name(context: &RequestContext<'_>, text: &str) -> String {
    format!("skein-{:08x}", keyed_hash(context, text) >> 32)
}

fn sent_token(context: &RequestContext<'_>, name: &str) -> Option<u64> {
    let value = str::from_utf8(cookie(&context.received.headers, name)?).ok()?;
    u64::from_str_radix(value, 16).ok()
}

fn token(context: &RequestContext<'_>, upstream: &Upstream, address: SocketAddr) -> u64 {
    keyed_hash(
        context,
        &format!("sticky endpoint {} {address}", upstream.cluster.key),
    )
}

fn cluster_token(context: &RequestContext<'_>, key: &str) -> u64 {
    keyed_hash(context, &format!("sticky cluster {key}"))
}

/// Browsers keep the results, so a change to the hashed texts would move every session.
fn keyed_hash(context: &RequestContext<'_>, text: &str) -> u64 {
    let tag = hmac::sign(&context.worker().sticky_key, text.as_bytes());
    u64::from_be_bytes(
        *tag.as_ref()
            .first_chunk()
            .expect("a tag is longer than 8 bytes"),
    )
}
