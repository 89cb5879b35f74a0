//! The requests on the proxy port that their host alone does not route: `CONNECT`, calls to a named
//! port or instance, and requests for other hosts, which arrive because `http_proxy` applies to all.

use std::mem::take;
use std::net::SocketAddr;
use std::rc::Rc;

use http::Method;
use proxy_config::compiled::{Services, is_forwarded_header, is_service_domain};
use proxy_config::split_host;
use tokio::time::Instant;

use super::pass_through::{OPEN_TIMEOUT, Origin, PassThrough};
use super::{Http1Connection, Next, close};
use crate::context::Routing;
use crate::downstream::linger::LINGER;
use crate::http::pipeline;
use crate::http::reply::{OutboundError, ReplyReason};
use crate::http::request::local_client::{DialledService, LocalClient};
use crate::http::request::record::RequestRecord;
use crate::net::timer::earlier;
use crate::outbound::callee::Callee;
use crate::outbound::egress::EgressError;
use crate::protocol::lookalikes::X_SKEIN_CALLER;
use crate::protocol::message::RequestHead;
use crate::stats::counters::GaugeGuard;

const SCHEME: &str = "http://";
const DEFAULT_PORT: u16 = 80;

/// Where a request goes instead of the router.
#[derive(Debug)]
pub(super) enum Destination {
    /// A host under `.skein`; `None` if it names no Service.
    Service(Option<DialledService>),
    Outside(Origin),
}

/// A destination after the look-up of its host.
enum Resolved {
    Service(DialledService),
    Outside(Origin, Vec<SocketAddr>),
}

impl Destination {
    /// `None` for a request that is routed, or that the pipeline rejects as malformed.
    fn of(head: &RequestHead, services: &Services) -> Option<Self> {
        let is_connect = head.method == Method::CONNECT;
        let (authority, path) = match is_connect {
            true => (head.target(), ""),
            false => {
                let (scheme, rest) = head.target().split_at_checked(SCHEME.len())?;
                let rest = scheme.eq_ignore_ascii_case(SCHEME).then_some(rest)?;
                rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()))
            }
        };
        let (host, port) = split_host(authority).ok()?;
        let port = port.or_else(|| (!is_connect).then_some(DEFAULT_PORT))?;
        if is_service_domain(&host) {
            let has_one_port = || {
                services
                    .by_host(&host)
                    .is_some_and(|it| it.all_ports.len() == 1)
            };
            if !is_connect && has_one_port() {
                return None;
            }
            let callee = Callee::of_host(&host);
            let service = callee.and_then(|it| DialledService::by_proxy(services, it, port));
            return (is_connect || service.is_some()).then_some(Self::Service(service));
        }
        Some(Self::Outside(Origin {
            host: host.trim_matches(['[', ']']).to_owned(),
            port,
            authority: authority.to_owned(),
            target: match path.starts_with('/') {
                true => path.to_owned(),
                false => format!("/{path}"),
            },
        }))
    }
}

impl Http1Connection {
    /// The destination of the request in `self.head`, if it is not for the router.
    pub(super) fn proxy_destination(&self, services: &Services) -> Option<Destination> {
        let local = self.info.local.as_ref()?;
        let is_proxy_client = local.service.is_none() && local.caller.is_ok();
        is_proxy_client.then(|| Destination::of(&self.head, services))?
    }

    /// Serves such a request. Returns what to do next, and when the request ended.
    pub(super) async fn serve_proxy_request(
        &mut self,
        destination: Destination,
        routing: &Routing,
        started: Instant,
    ) -> (Next, Instant) {
        let resolved = match destination {
            Destination::Service(Some(service)) => Ok(Resolved::Service(service)),
            Destination::Service(None) => Err(ReplyReason::Outbound(OutboundError::UnknownService)),
            Destination::Outside(origin) => self.resolve(origin, routing, started).await,
        };
        let outside = match resolved {
            Ok(Resolved::Service(service)) => return self.call(service, routing, started).await,
            Ok(Resolved::Outside(origin, addresses)) => Ok((origin, addresses)),
            Err(reason) => Err(reason),
        };
        let active = self.info.listener.active();
        let counters = active.counters(self.info.listener.worker);
        counters.requests.increment();
        let _active = GaugeGuard::new(&counters.requests_active);
        let mut record = RequestRecord::new(started);
        let relayed = match &outside {
            Ok((origin, addresses)) => {
                let pass_through = PassThrough {
                    connection: &self.info,
                    addresses,
                    head: &self.head,
                    origin,
                };
                let (reader, writer) = (&mut self.reader, &mut self.writer);
                (pass_through.run(reader, writer, &mut self.timer, &mut record)).await
            }
            Err(reason) => Err(*reason),
        };
        let next = match relayed {
            Ok(()) => close::after_response(&record, true),
            Err(reason) => {
                let reply = pipeline::reject(reason, &self.info.worker, &self.head, &mut record);
                self.send_local_reply(reply, false, &mut record).await
            }
        };
        record.bytes_sent = take(&mut self.writer.body_bytes);
        let ended = pipeline::log(&self.info, routing, counters, &self.head, &record);
        self.clear_heads();
        (next, ended)
    }

    /// Looks up a host that is not under `.skein`. It still names a service if it resolves to that
    /// service's address, or if it is that service's short name and does not resolve.
    async fn resolve(
        &mut self,
        origin: Origin,
        routing: &Routing,
        started: Instant,
    ) -> Result<Resolved, ReplyReason> {
        let Some(LocalClient {
            caller: Ok(caller),
            listener,
            ..
        }) = self.info.local.as_deref()
        else {
            return Err(ReplyReason::Outbound(OutboundError::NoIdentity));
        };
        let deadline = || {
            earlier(
                Some(started + OPEN_TIMEOUT),
                self.info.listener.drain_deadline(),
            )
        };
        // Some reverse proxies put their client's `Host` into the URL, and pass on its headers.
        let names = || self.head.headers.iter().map(|(name, _)| name.as_str());
        let is_relayed = names().any(|it| it.eq_ignore_ascii_case(X_SKEIN_CALLER));
        let is_forwarded = is_relayed || names().any(is_forwarded_header);
        let resolving = listener.options.egress.resolve(&origin.host, origin.port);
        let (callee, error) = match self.timer.until(deadline, resolving).await {
            Ok(Ok(_)) if is_relayed => (None, OutboundError::RelayedToOutside),
            Ok(Ok(addresses)) => return Ok(Resolved::Outside(origin, addresses)),
            Ok(Err(EgressError::Unresolved)) => (
                Callee::of_short_host(&origin.host, &caller.namespace),
                OutboundError::UnresolvedHost,
            ),
            Ok(Err(EgressError::Loopback(ip))) => (
                listener.addresses.borrow().callee_at(ip).cloned(),
                OutboundError::ProhibitedHost,
            ),
            Ok(Err(EgressError::Prohibited)) => (None, OutboundError::ProhibitedHost),
            Err(_) => return Err(ReplyReason::ConnectTimeout),
        };
        let services = &routing.config.services;
        let service = callee.and_then(|it| DialledService::by_proxy(services, it, origin.port));
        let service = service.ok_or(ReplyReason::Outbound(error))?;
        // The edge keeps hosts under `.skein` from reverse proxies, but cannot recognize these.
        if is_forwarded {
            return Err(ReplyReason::Outbound(OutboundError::ForwardedShortName));
        }
        Ok(Resolved::Service(service))
    }

    /// Serves one request as if the client had dialled `service`.
    async fn call(
        &mut self,
        service: DialledService,
        routing: &Routing,
        started: Instant,
    ) -> (Next, Instant) {
        if self.head.method == Method::CONNECT {
            return (self.accept_connect(service).await, started);
        }
        let local = self.info.local.clone();
        if let Some(local) = &mut self.info.local {
            Rc::make_mut(local).service = Some(service);
        }
        let served = Box::pin(self.serve_request(routing, started)).await;
        self.info.local = local;
        served
    }

    /// Accepts `CONNECT` to a service. It is not logged, but the calls that follow are.
    async fn accept_connect(&mut self, service: DialledService) -> Next {
        (self.writer.pending).extend_from_slice(b"HTTP/1.1 200 OK\r\n\r\n");
        let deadline = Instant::now() + LINGER;
        let flushing = self.writer.flush();
        if let Ok(Ok(())) = self.timer.until(|| Some(deadline), flushing).await {
            self.connected_to = Some(Box::new(service));
        }
        Next::Close
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn destination(method: Method, target: &'static str) -> Option<Destination> {
        let head = RequestHead {
            method,
            target: target.into(),
            ..RequestHead::default()
        };
        Destination::of(&head, &Services::default())
    }

    #[test]
    fn leaves_service_calls_and_malformed_targets_to_the_pipeline() {
        let targets =
            "/x * http://api.skein/x HTTP://API.Skein.:80 https://a/ http://u@a/ http:///";
        for target in targets.split(' ') {
            assert!(destination(Method::GET, target).is_none(), "{target}");
        }
        assert!(destination(Method::CONNECT, "api.skein").is_none());
    }

    #[test]
    fn keeps_the_target_of_an_outside_request() {
        for (url, host, port, target) in [
            ("http://a.test", "a.test", 80, "/"),
            ("http://a.test:81?q", "a.test", 81, "/?q"),
            (
                "http://[2001:db8::1]/a/..//%2f",
                "2001:db8::1",
                80,
                "/a/..//%2f",
            ),
        ] {
            let Some(Destination::Outside(origin)) = destination(Method::GET, url) else {
                panic!("{url} is not passed through");
            };
            assert_eq!(
                (&*origin.host, origin.port, &*origin.target),
                (host, port, target)
            );
        }
    }
}
