//! Adds a routed request to the traffic sample when its response starts.

use http::Method;
use http_head::Token;
use proxy_config::compiled::{Action, Caller, DiscoveryTarget, Service, ServicePort};
use proxy_config::{Conditions, RequestView, split_host};
use proxy_filters::predict::{Notes, rules};

use super::context::RequestContext;
use super::filter_data::FilterData;
use crate::protocol::message::Framing;
use crate::sample::key::Key;
use crate::sample::shape::{Call, Payload, Request, Shape, Source, Tls};
use crate::sample::{Hold, Observed};

/// How many routes and rules a captured request is tested against.
const TESTS_MAX: usize = 256;

/// gRPC's status for a server that cannot be reached.
const UNAVAILABLE: u16 = 14;

impl RequestContext<'_> {
    /// The caller keeps the result until the response has ended.
    pub(crate) fn sample(&self, status: u16, grpc_status: Option<u16>) -> Option<Hold> {
        let observed = match (status, grpc_status) {
            (..400, None | Some(0)) => Observed::Success,
            (500.., _) | (_, Some(UNAVAILABLE)) => Observed::Error,
            _ => Observed::ClientError,
        };
        let sampler = &self.worker().sampler;
        sampler.record(
            observed,
            |key| classify(self, key),
            || capture(self, status),
        )
    }
}

/// Uses names instead of addresses, so that a class survives a config change.
#[inline]
fn classify(context: &RequestContext<'_>, key: &mut Key) {
    let (connection, head, route) = (context.connection, context.received, context.route);
    let forwards = matches!(route.action, Action::Forward(_));
    let entry = u64::from(connection.ends.local.port()) << 2 | u64::from(connection.is_tls) << 1;
    key.number((route.index as u64) << 18 | entry | u64::from(forwards));
    key.text(&route.virtual_host.name);
    if let Some(caller) = &connection.caller {
        if let Caller::Service(caller) = caller {
            key.text(&caller.namespace);
            key.text(&caller.name);
        }
        key.text(context.upstream.as_ref().map_or("", |it| &it.cluster.key));
    }
    key.end_level();
    key.text(head.method.as_str());
    key.text(context.target.host);
    if context.framing != Framing::Empty {
        // A class for each power of two above 1 KiB, so that rare large bodies are sampled.
        let kibibytes = context.upload.received.get().saturating_sub(1) >> 10;
        key.number(kibibytes.leading_zeros().into());
    }
    key.end_level();
    key.path(&context.target.path.normalized);
    if let Some(data) = &context.filter_data {
        classify_client(context, data, key);
    }
    let variant = head.headers.len() << 1 | usize::from(context.target.query.is_empty());
    key.client(head.origin.client.unwrap_or(connection.ends.peer), variant);
}

/// Tells apart the clients at one address that filters may treat differently.
#[inline(never)]
fn classify_client(context: &RequestContext<'_>, data: &FilterData, key: &mut Key) {
    let log = data.log.borrow();
    key.text(log.user.as_deref().unwrap_or_default());
    key.number(log.bucket.map_or(0, |it| it.key));
    if let Some(origin) = context.received.headers.get(Token::Origin) {
        key.text(origin.to_str().unwrap_or_default());
    }
}

#[cold]
#[inline(never)]
fn capture(context: &RequestContext<'_>, status: u16) -> Shape {
    let (connection, source) = (context.connection, source(context).unwrap_or(Source::Edge));
    let has_certificate = connection.certificate.is_some();
    Shape {
        ends: connection.ends,
        tls: (connection.tls.as_ref()).map(|tls| Tls::new(tls, has_certificate)),
        payload: match (&source, &context.received.method) {
            (Source::Inbound(_), &Method::CONNECT) => Payload::Tcp,
            _ => Payload::Http(Box::new(request(context, status))),
        },
        source,
    }
}

/// `None` unless the request is a service call.
fn source(context: &RequestContext<'_>) -> Option<Source> {
    let connection = context.connection;
    let caller = connection.caller.clone()?;
    let services = &context.routing.config.services;
    let call = |service: &Service, port: &ServicePort| Call {
        caller,
        service: service.name.clone(),
        port: port.named_number(),
    };
    if connection.local.is_none() {
        let cluster = &context.upstream.as_ref()?.cluster;
        let DiscoveryTarget::LocalInstances(name) = &cluster.lookups.first()?.origin else {
            return None;
        };
        let service = services.get(name)?;
        let port = service
            .all_ports
            .iter()
            .find(|it| it.local.key == cluster.key)?;
        return Some(Source::Inbound(call(service, port)));
    }
    let host = connection.dialled_host().unwrap_or(context.target.host);
    let (service, (_, number)) = (services.by_host(host)?, split_host(host).ok()?);
    let is_own_address = connection.listener.active().role.is_service_address();
    Some(Source::Outbound {
        call: call(service, service.port_or_default(number)),
        port: is_own_address.then(|| connection.ends.local.port()),
    })
}

fn request(context: &RequestContext<'_>, status: u16) -> Request {
    let (head, target, config) = (context.received, context.target, &context.routing.config);
    let view = RequestView {
        host: context.connection.dialled_host().unwrap_or(target.host),
        path: &target.path.normalized,
        query: target.query.strip_prefix('?').unwrap_or_default(),
        method: head.method.as_str(),
        headers: &context.trusted_headers,
        client: context.trusted_headers.client,
    };
    let spelled = head
        .target()
        .split('?')
        .next()
        .filter(|it| it.starts_with('/'));
    let path = spelled.unwrap_or_else(|| target.path.full());
    let forwarding = (context.listener.clients).forwarding(&config.defaults);
    let is_timed = context.upstream.is_some() && !context.was_delayed;
    let completed = context.upload.completed.get().filter(|_| is_timed);
    let notes = context.filter_data.as_ref().map(|data| {
        let chain = context.route.filters.chain(&context.listener.filters);
        Notes::new(
            &data.log.borrow(),
            data.claims.as_deref(),
            chain.map(|it| &it.kind),
        )
    });
    let mut request = Request {
        received_bytes: context.upload.received.get(),
        waited: completed.map(|it| it.elapsed()).unwrap_or_default(),
        notes: notes.map(Box::new),
        was_trusted: forwarding.trusts(context.connection.ends.peer),
        upstream_status: context.upstream.as_ref().map(|_| status),
        ..Request::new(head, target.host, path, view.query)
    };
    for conditions in conditions(context, view.host).take(TESTS_MAX) {
        request.redacted.test(conditions, &view);
    }
    request
}

/// The conditions that decide about a request, starting with those of its own route.
fn conditions<'a>(
    context: &RequestContext<'a>,
    host: &str,
) -> impl Iterator<Item = &'a Conditions> + use<'a> {
    let host = context.listener.router.virtual_host(host);
    let own = host.and_then(|host| host.routes().nth(context.route.index));
    let filters = context.route.filters.chain(&context.listener.filters);
    let rules = filters.flat_map(|filter| rules(&filter.kind));
    let routes = host.into_iter().flat_map(|host| host.routes());
    (own.into_iter().map(|(conditions, _)| conditions))
        .chain(rules.filter_map(|rule| rule.request.as_ref()))
        .chain(routes.map(|(conditions, _)| conditions))
}
