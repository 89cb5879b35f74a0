//! The requests on the proxy port that are not routed: `CONNECT` to a service, and requests for
//! hosts outside the mesh, which arrive because `http_proxy` applies to every host.

use std::mem::take;

use http::Method;
use proxy_config::compiled::{ResourceName, is_service_domain};
use proxy_config::split_host;
use tokio::time::Instant;

use super::pass_through::{Origin, PassThrough};
use super::{Http1Connection, Next, close};
use crate::context::Routing;
use crate::downstream::linger::LINGER;
use crate::http::pipeline;
use crate::http::reply::{OutboundError, ReplyReason};
use crate::http::request::record::RequestRecord;
use crate::protocol::message::RequestHead;
use crate::stats::counters::GaugeGuard;

const SCHEME: &str = "http://";
const DEFAULT_PORT: u16 = 80;

/// Where a request goes instead of the router.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Destination {
    /// `CONNECT` to this host under `.skein`. Its port is ignored, like the one in `Host`.
    Service(String),
    Outside(Origin),
}

impl Destination {
    /// `None` for a request that is routed, or that the pipeline rejects as malformed.
    fn of(head: &RequestHead) -> Option<Self> {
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
            return is_connect.then(|| Self::Service(host.into_owned()));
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
    pub(super) fn proxy_destination(&self) -> Option<Destination> {
        let local = self.info.local.as_ref()?;
        let is_proxy_client = local.service.is_none() && local.caller.is_ok();
        is_proxy_client.then(|| Destination::of(&self.head))?
    }

    /// Serves such a request. Returns what to do next, and when the request ended.
    pub(super) async fn serve_proxy_request(
        &mut self,
        destination: Destination,
        routing: &Routing,
        started: Instant,
    ) -> (Next, Instant) {
        if let Destination::Service(host) = &destination
            && let Some(service) = routing.config.services.by_host(host)
        {
            return (self.accept_connect(&service.name).await, started);
        }
        let active = self.info.listener.active();
        let counters = active.counters(self.info.listener.worker);
        counters.requests.increment();
        let _active = GaugeGuard::new(&counters.requests_active);
        let mut record = RequestRecord::new(started);
        let relayed = match (&destination, &self.info.local) {
            (Destination::Outside(origin), Some(local)) => {
                let pass_through = PassThrough {
                    connection: &self.info,
                    egress: &*local.egress,
                    head: &self.head,
                    origin,
                };
                let (reader, writer) = (&mut self.reader, &mut self.writer);
                (pass_through.run(reader, writer, &mut self.timer, &mut record)).await
            }
            _ => Err(ReplyReason::Outbound(OutboundError::UnknownService)),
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
        self.release_heads();
        (next, ended)
    }

    /// Accepts `CONNECT` to a service. It is not logged, but the calls that follow are.
    async fn accept_connect(&mut self, service: &ResourceName) -> Next {
        (self.writer.pending).extend_from_slice(b"HTTP/1.1 200 OK\r\n\r\n");
        let deadline = Instant::now() + LINGER;
        let flushing = self.writer.flush();
        if let Ok(Ok(())) = self.timer.until(|| Some(deadline), flushing).await {
            self.connected_to = Some(Box::new(service.clone()));
        }
        Next::Close
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn destination(method: Method, target: &'static str) -> Option<Destination> {
        Destination::of(&RequestHead {
            method,
            target: target.into(),
            ..RequestHead::default()
        })
    }

    #[test]
    fn leaves_service_calls_and_malformed_targets_to_the_pipeline() {
        let targets =
            "/x * http://api.skein/x HTTP://API.Skein.:80 https://a/ http://u@a/ http:///";
        for target in targets.split(' ') {
            assert_eq!(destination(Method::GET, target), None, "{target}");
        }
        assert_eq!(destination(Method::CONNECT, "api.skein"), None);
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
