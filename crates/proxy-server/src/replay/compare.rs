//! The differences between what two configs do with one shape.
//!
//! The shape has succeeded, so whatever is unknown in the same way under both configs is no
//! difference.

use std::sync::Arc;
use std::time::Duration;

use mesh_report::report::{Effect, Outcome};
use proxy_config::compiled::{Cluster, HeaderChange, Labels, Protocol, Split, SplitTarget};

use super::trace::{Certificate, End, Failure, Scope, Trace};
use super::upstream::{Served, Upstreams, first, resource, untested_port, untested_service};
use crate::files::roots::Via;

/// Smaller shares are rounding errors.
const SHARE_MIN: f64 = 1e-9;

pub(super) struct Comparison<'a> {
    pub(super) old: &'a Trace<'a>,
    pub(super) new: &'a Trace<'a>,
    pub(super) served: &'a [Served],
    pub(super) upstreams: &'a Upstreams<'a>,
}

pub(super) struct Difference {
    pub(super) effect: Effect,
    pub(super) outcome: Outcome,
    pub(super) scope: Scope,
    pub(super) text: String,
    /// The share of the shape's successes.
    pub(super) share: f64,
    /// Where that share would go.
    pub(super) cluster: Option<Arc<Cluster>>,
}

impl Difference {
    fn new(effect: Effect, outcome: Outcome, scope: Scope, text: String) -> Self {
        Self {
            effect,
            outcome,
            scope,
            text,
            share: 1.0,
            cluster: None,
        }
    }

    fn unknown(scope: Scope, text: impl Into<String>) -> Self {
        Self::new(Effect::Unknown, Outcome::Unknown, scope, text.into())
    }

    fn changes(outcome: Outcome, text: String) -> Self {
        Self::new(Effect::Changes, outcome, Scope::Request, text)
    }

    fn part(self, share: f64, target: Option<&SplitTarget>) -> Self {
        let cluster = target.map(|target| target.cluster.clone());
        Self {
            share,
            cluster,
            ..self
        }
    }
}

impl Comparison<'_> {
    pub(super) fn differences(&self) -> Vec<Difference> {
        let (old, new) = (self.old, self.new);
        // A client that accepts an invalid certificate today does not verify it.
        if let (Some(Certificate::Valid { .. }), Some(Certificate::Invalid(reason))) =
            (&old.certificate, &new.certificate)
        {
            return vec![self.fails(Failure::new(Outcome::Handshake, Scope::ServerName, *reason))];
        }
        let mut found = match &new.end {
            End::Fail(failure) => return vec![self.fails(failure.clone())],
            End::OtherProtocol => return vec![self.other_protocol()],
            End::NotSent => return Vec::new(),
            End::Forward(split) => self.forwarded(split),
            _ => Vec::from_iter(self.local_end()),
        };
        if let Some((share, failure)) = &new.aborted {
            let passed = 1.0 - old.aborted.as_ref().map_or(0.0, |(share, _)| *share);
            let lost = (1.0 - (1.0 - share) / passed).max(0.0);
            found.iter_mut().for_each(|it| it.share *= 1.0 - lost);
            found.push(self.fails(failure.clone()).part(lost, None));
        }
        if let Some(doubt) = self.doubt() {
            found.retain(|it| it.effect != Effect::Changes);
            let rest = 1.0 - found.iter().map(|it| it.share).sum::<f64>();
            let split = match &new.end {
                End::Forward(split) => split.targets.first(),
                _ => None,
            };
            found.push(doubt.part(rest, split));
        }
        found.retain(|it| it.share > SHARE_MIN);
        found
    }

    /// A failure is certain if the shape takes this route, and is known to succeed today.
    fn fails(&self, failure: Failure) -> Difference {
        let Failure {
            outcome,
            scope,
            text,
        } = failure;
        if let Some(route) = self.new.undecided_routes.first() {
            return Difference::unknown(scope, format!("{text}, depending on {}", route.input));
        }
        let was_local = self
            .old
            .shape
            .request()
            .is_some_and(|it| it.upstream_status.is_none());
        if was_local && matches!(self.old.end, End::Forward(_)) {
            return Difference::unknown(scope, format!("{text}, if it succeeds today"));
        }
        Difference::new(Effect::Fails, outcome, scope, text)
    }

    fn other_protocol(&self) -> Difference {
        let Some((old, new)) = self.old.listener.zip(self.new.listener) else {
            return Difference::unknown(Scope::Port, "the Service has another protocol");
        };
        let text = format!(
            "Listener/{} serves {}",
            new.name,
            new.protocol_description()
        );
        // Only TLS differs. Whatever the client speaks, the same upstream would get other bytes.
        if let (Protocol::Tcp(_), Protocol::Tcp(tcp)) = (&old.protocol, &new.protocol)
            && self
                .forwarded(&tcp.to)
                .iter()
                .all(|it| it.share <= SHARE_MIN)
        {
            return self.fails(Failure::new(Outcome::Handshake, Scope::Port, text));
        }
        Difference::unknown(Scope::Port, text)
    }

    fn local_end(&self) -> Option<Difference> {
        match (&self.old.end, &self.new.end) {
            (End::Deliver(old, old_port), End::Deliver(new, new_port)) => {
                let untested =
                    untested_port(old_port, new_port).or_else(|| untested_service(old, new))?;
                let text = format!("Service/{} has {untested}", new.name);
                Some(Difference::unknown(Scope::Request, text))
            }
            (End::File { files: old, .. }, End::File { files, .. })
                if self.old.upstream_path == self.new.upstream_path && old == files =>
            {
                None
            }
            (_, End::File { files, via }) => Some(match via {
                None => Difference::unknown(Scope::Request, format!("{files}, if the file exists")),
                Some(Via::Fallback) => {
                    Difference::changes(Outcome::Served, format!("the fallback of {files}"))
                }
                Some(_) => Difference::changes(Outcome::Served, files.to_string()),
            }),
            (End::Respond(old), End::Respond(new)) if old == new => None,
            (_, End::Respond(status)) => Some(Difference::changes(
                Outcome::Served,
                format!("{status}: direct response"),
            )),
            (old, End::Redirect { status, location }) => {
                // The path is left out, because it differs for each request.
                let origin: Vec<_> = location.split('/').take(3).collect();
                let text = format!("redirect {status} to {}", origin.join("/"));
                let was_redirected = match old {
                    End::Redirect {
                        status: was,
                        location: to,
                    } if (was, to) == (status, location) => return None,
                    End::Redirect { .. } => true,
                    _ => matches!(
                        self.old.shape.request()?.upstream_status,
                        Some(300..=303 | 307 | 308)
                    ),
                };
                Some(match was_redirected {
                    true => Difference::changes(Outcome::Redirect, text),
                    false => self.fails(Failure::new(Outcome::Redirect, Scope::Request, text)),
                })
            }
            _ => None,
        }
    }

    fn forwarded(&self, split: &Split) -> Vec<Difference> {
        let share = |weight: u32| f64::from(weight) / f64::from(split.total);
        let is_empty = |target| self.upstreams.has_endpoints(target) == Some(false);
        let empty: f64 = split
            .shares()
            .filter(|(it, _)| is_empty(it))
            .map(|(_, weight)| share(weight))
            .sum();
        let served: f64 = self.served.iter().map(|it| it.share).sum();
        let lost = (1.0 - (1.0 - empty) / served).max(0.0);
        let difference = |(target, weight)| {
            let (target, share): (&SplitTarget, _) = (target, share(weight));
            let name = resource(&target.cluster, target.subset.as_ref());
            if is_empty(target) {
                let text = format!("{name} has no endpoints");
                let failure = match self.new.route {
                    Some(_) => Failure::status(503, &text),
                    None => Failure::new(Outcome::Error, Scope::Request, text),
                };
                return self.fails(failure).part(lost * share / empty, Some(target));
            }
            if let Some(what) = self.upstreams.untested(target, self.served) {
                return Difference::unknown(Scope::Request, format!("{name} has {what}"))
                    .part(share, Some(target));
            }
            let planned = share_of(split, &target.cluster, target.subset.as_ref());
            let today = self.served.iter().filter(|it| {
                it.subset == target.subset
                    && it
                        .cluster
                        .as_ref()
                        .is_some_and(|it| it.key == target.cluster.key)
            });
            let today: f64 = today.map(|it| it.share).sum();
            let moved = match target.cluster.service.is_some() && !self.calls_today(target) {
                // Only the instance's node knows the addresses that the policy may depend on.
                true => {
                    Difference::unknown(Scope::Request, format!("{name}, if it allows the caller"))
                }
                false => Difference::changes(Outcome::Served, name),
            };
            moved.part(share * (1.0 - today / planned).max(0.0), Some(target))
        };
        split.shares().map(difference).collect()
    }

    fn calls_today(&self, target: &SplitTarget) -> bool {
        let mut clusters = self.served.iter().filter_map(|it| it.cluster.as_ref());
        clusters.any(|it| it.key == target.cluster.key)
    }

    /// The first change on the way whose effect depends on something that is not in the sample.
    fn doubt(&self) -> Option<Difference> {
        let (old, new) = (self.old, self.new);
        if let Some(text) = self.handshake_doubt() {
            return Some(Difference::unknown(Scope::ServerName, text));
        }
        let (before, after) = (&old.undecided_routes, &new.undecided_routes);
        let route = after
            .iter()
            .chain(before)
            .find(|it| before.contains(it) != after.contains(it));
        let filter = new.undecided_filters.iter().find(|filter| {
            new.lacks_forwarded_headers != old.lacks_forwarded_headers
                || old
                    .undecided_filters
                    .iter()
                    .all(|it| it.kind != filter.kind)
        });
        let text = match (route, filter) {
            (Some(route), _) => format!("the route depends on {}", route.input),
            (None, Some(filter)) => format!("depends on filter {}", filter.id),
            (None, None) if connections_max(new) < connections_max(old) => {
                "connections_per_client is lower".to_owned()
            }
            (None, None) => self.forwarding_doubt()?.to_owned(),
        };
        Some(Difference::unknown(Scope::Request, text))
    }

    fn handshake_doubt(&self) -> Option<&'static str> {
        match (
            self.old.certificate.as_ref()?,
            self.new.certificate.as_ref()?,
        ) {
            (old, new) if old == new => {}
            (_, Certificate::Unknown(reason)) => return Some(reason),
            (Certificate::Unknown(_), Certificate::Invalid(reason)) => return Some(reason),
            (Certificate::Valid { .. }, Certificate::Valid { .. }) => {
                return Some("the certificate is from another issuer");
            }
            _ => {}
        }
        let (old, new) = (
            self.old.listener?.tls.as_ref()?,
            self.new.listener?.tls.as_ref()?,
        );
        first([
            (
                new.client.is_some() && new.client != old.client,
                "client certificates are verified differently",
            ),
            (
                old.alpn.iter().any(|it| !new.alpn.contains(it)),
                "an ALPN protocol is no longer offered",
            ),
            (
                new.handshake_timeout < old.handshake_timeout,
                "a timeout is shorter",
            ),
        ])
    }

    fn forwarding_doubt(&self) -> Option<&'static str> {
        let (old, new) = (self.old, self.new);
        let (End::Forward(_), End::Forward(_)) = (&old.end, &new.end) else {
            return None;
        };
        let [old_host, new_host] = [old, new].map(|it| it.route.map(|it| &it.rewrite.host));
        let [old_body, new_body] =
            [old, new].map(|it| it.route.and_then(|it| it.limits.body).unwrap_or(u64::MAX));
        let [old_buffer, new_buffer] =
            [old, new].map(|it| it.route.map_or(0, |it| it.limits.buffering.request));
        let may_have_body = old.shape.request().is_some_and(|it| !it.method.is_safe());
        let is_shorter = timeouts(new)
            .into_iter()
            .zip(timeouts(old))
            .any(|(new, old)| new < old);
        first([
            (
                new.upstream_path != old.upstream_path,
                "the upstream gets another path",
            ),
            (new_host != old_host, "the upstream gets another host"),
            (
                request_edits(new).ne(request_edits(old)),
                "the upstream gets other headers",
            ),
            (is_shorter, "a timeout is shorter"),
            (
                may_have_body && new_body < old_body,
                "max_request_body is lower",
            ),
            (
                may_have_body && (new_buffer == 0) != (old_buffer == 0),
                "request buffering changes",
            ),
        ])
    }
}

/// The share of its traffic that `split` sends to a subset of a cluster.
pub(super) fn share_of(split: &Split, cluster: &Cluster, subset: Option<&Labels>) -> f64 {
    let targets = split
        .shares()
        .filter(|(it, _)| it.cluster.key == cluster.key && it.subset.as_ref() == subset);
    targets.map(|(_, weight)| f64::from(weight)).sum::<f64>() / f64::from(split.total)
}

fn request_edits<'a>(trace: &Trace<'a>) -> impl Iterator<Item = &'a HeaderChange> {
    let listener = match trace.listener.map(|it| &it.protocol) {
        Some(Protocol::Http(http)) => &*http.headers.request,
        _ => &[],
    };
    let levels = trace.route.into_iter().flat_map(|route| &route.headers);
    listener.iter().chain(levels.flat_map(|it| &it.request))
}

/// The timeouts that can cut the traffic off, with the maximum for those that are disabled.
fn timeouts(trace: &Trace<'_>) -> [Duration; 5] {
    let limits = trace.route.map(|route| *route.limits).unwrap_or_default();
    let (idle, clients) = match trace.listener.map(|it| &it.protocol) {
        Some(Protocol::Http(http)) => (
            limits.idle_timeout,
            Some(http.clients.timeouts(&trace.config.defaults)),
        ),
        Some(Protocol::Tcp(tcp)) => (tcp.idle_timeout, None),
        Some(Protocol::Udp(udp)) => (udp.idle_timeout, None),
        Some(Protocol::TlsPassthrough(tls)) => (tls.idle_timeout, None),
        None => (limits.idle_timeout, None),
    };
    let all = [
        limits.timeout,
        limits.max_stream_duration,
        idle.or_else(|| clients.map(|it| it.stream_idle)),
        clients.map(|it| it.head),
        clients.map(|it| it.request),
    ];
    all.map(|time| time.filter(|it| !it.is_zero()).unwrap_or(Duration::MAX))
}

fn connections_max(trace: &Trace<'_>) -> u32 {
    let (peer, defaults) = (trace.shape.ends.peer, &trace.config.defaults);
    let max = trace
        .listener
        .and_then(|it| it.connections_max(peer, defaults));
    max.unwrap_or(u32::MAX)
}
