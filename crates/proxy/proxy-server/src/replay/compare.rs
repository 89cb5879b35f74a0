//! The differences between what two configs do with one shape.
//!
//! The shape has succeeded, so whatever is unknown in the same way under both configs is no
//! difference.

use std::sync::Arc;

use mesh_report::report::{Effect, Outcome};
use proxy_config::compiled::{Cluster, Labels, Protocol, Split, SplitTarget, Via};

use super::doubts::{connections_max, forwarding_doubt, handshake_doubt, timeouts};
use super::redirect::{self, ServedUrls, Target};
use super::trace::{Certificate, End, Failure, Scope, Trace};
use super::upstream::{Served, Upstreams, resource, untested_port, untested_service};
use super::{files, filters};

/// Smaller shares are rounding errors.
const SHARE_MIN: f64 = 1e-9;

pub(super) struct Comparison<'a> {
    pub(super) old: &'a Trace<'a>,
    pub(super) new: &'a Trace<'a>,
    pub(super) served: &'a [Served],
    pub(super) upstreams: &'a Upstreams<'a>,
    pub(super) urls: &'a ServedUrls<'a>,
}

pub(super) struct Difference {
    pub(super) effect: Effect,
    pub(super) outcome: Outcome,
    pub(super) is_unserved: bool,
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
            is_unserved: false,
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
        if let Some(retired) = self.retired() {
            return vec![retired];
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
        found.retain(|it| it.share > SHARE_MIN);
        if found.iter().all(|it| it.effect != Effect::Fails) {
            let lost = filters::lost_cors(old, new, found.is_empty()).map(|it| self.fails(it));
            if let Some(failure) = lost.or_else(|| self.timed_out().filter(|_| found.is_empty())) {
                return vec![failure];
            }
        }
        if let Some(doubt) = self.doubt() {
            found.retain(|it| it.effect != Effect::Changes || it.outcome == Outcome::Redirect);
            let rest = 1.0 - found.iter().map(|it| it.share).sum::<f64>();
            let split = match &new.end {
                End::Forward(split) => split.targets.first(),
                _ => None,
            };
            found.push(doubt.part(rest, split));
        }
        let removed = filters::removed(old, new);
        if let Some(text) = &removed {
            for other in found.iter_mut().filter(|it| it.effect != Effect::Fails) {
                other.text += &format!(", {text}");
            }
        }
        if let Some(text) = removed.or_else(|| filters::changed(old, new)) {
            let rest = 1.0 - found.iter().map(|it| it.share).sum::<f64>();
            found.push(Difference::changes(Outcome::Served, text).part(rest, None));
        }
        found.retain(|it| it.share > SHARE_MIN);
        found
    }

    /// The difference of a path that is no longer served, and that no page needs.
    fn retired(&self) -> Option<Difference> {
        let (outcome, text) = match &self.new.end {
            End::Fail(failure) => (failure.outcome, &*failure.text),
            end if end.is_fallback() && !self.old.end.is_fallback() => {
                (Outcome::Served, "the fallback")
            }
            _ => return None,
        };
        if files::is_refused_on_purpose(self.old, self.new) {
            return Some(Difference::changes(outcome, text.to_owned()));
        }
        let is_renamed = files::is_renamed(self.old, self.new)?;
        is_renamed
            .then(|| Difference::changes(outcome, format!("{text}, because its hash changes")))
    }

    /// The failure of a request whose upstream took longer than a new timeout allows.
    fn timed_out(&self) -> Option<Difference> {
        let (End::Forward(split), None) = (&self.new.end, self.new.route?.limits.grpc_timeout_max)
        else {
            return None;
        };
        let waited = self.old.shape.request()?.waited;
        let [old, new] = [self.old, self.new].map(|trace| {
            let [route, stream, idle, ..] = timeouts(trace);
            route.min(stream).min(idle)
        });
        (new < waited && waited <= old).then(|| {
            let text = format!("times out: the response takes more than {new:?}");
            self.fails(Failure::request(Outcome::Error, text))
                .part(1.0, split.targets.first())
        })
    }

    /// A failure is certain if the shape takes this route, and is known to succeed today.
    pub(super) fn fails(&self, failure: Failure) -> Difference {
        let Failure {
            outcome,
            scope,
            text,
            is_deliberate,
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
        Difference {
            is_unserved: !is_deliberate && outcome != Outcome::Served,
            ..Difference::new(Effect::Fails, outcome, scope, text)
        }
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
                Some(Via::Fallback) if files::has_own_content(self.old) => {
                    let text = format!("no file, so the fallback of {files}");
                    self.fails(Failure::request(Outcome::Served, text))
                }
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
            (_, End::Redirect { status, location }) => self.redirected(*status, location),
            _ => None,
        }
    }

    fn redirected(&self, status: u16, location: &str) -> Option<Difference> {
        let (old, request) = (self.old, self.old.shape.request()?);
        let text = format!(
            "redirect {status} to {}",
            redirect::describe(location, &request.path)
        );
        let (was_redirected, is_same) = match &old.end {
            End::Redirect {
                status: was,
                location: to,
            } => (true, *was == status && to == location),
            _ => (
                matches!(request.upstream_status, Some(300..=303 | 307 | 308)),
                false,
            ),
        };
        let keeps_target = matches!(&old.end, End::Redirect { location: to, .. } if to == location);
        let untested = |text: &str| Difference {
            outcome: Outcome::Redirect,
            ..Difference::unknown(Scope::Request, format!("{text}, if the upstream serves it"))
        };
        let [before, after] =
            [old, self.new].map(|it| redirect::target(old, it, self.upstreams, self.urls));
        let fails =
            |text: String| self.fails(Failure::request(Outcome::Redirect, text).deliberate());
        Some(
            match (after, redirect::obstacle(self.new, status, location)) {
                // If its clients follow it, the target has a row of its own.
                _ if is_same => return None,
                (Target::Dead(end), _) if !matches!(before, Target::Dead(_)) => {
                    fails(format!("{text}, which gets {end}"))
                }
                (Target::Untested | Target::Elsewhere, _) if was_redirected && !keeps_target => {
                    untested(&text)
                }
                _ if was_redirected => Difference::changes(Outcome::Redirect, text),
                (_, Some(obstacle)) => fails(format!("{text}, which {obstacle}")),
                (Target::Elsewhere | Target::Dead(_), _) => fails(text),
                (Target::Works, _) => Difference::changes(Outcome::Redirect, text),
                (Target::Untested, _) => untested(&text),
            },
        )
    }

    fn forwarded(&self, split: &Split) -> Vec<Difference> {
        let share = |weight: u32| f64::from(weight) / f64::from(split.total);
        let traces = [self.old, self.new];
        let unserved = |target| self.upstreams.unserved(target, self.served, traces);
        let empty: f64 = split
            .shares()
            .filter(|(it, _)| unserved(it).is_some())
            .map(|(_, weight)| share(weight))
            .sum();
        let served: f64 = self.served.iter().map(|it| it.share).sum();
        let lost = (1.0 - (1.0 - empty) / served).max(0.0);
        let difference = |(target, weight)| {
            let (target, share): (&SplitTarget, _) = (target, share(weight));
            let name = resource(&target.cluster, target.subset.as_ref());
            if let Some(reason) = unserved(target) {
                let text = format!("{name} {reason}");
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
        if let Some(text) = handshake_doubt(old, new) {
            return Some(Difference::unknown(Scope::ServerName, text));
        }
        let (before, after) = (&old.undecided_routes, &new.undecided_routes);
        let route = after
            .iter()
            .chain(before)
            .find(|it| before.contains(it) != after.contains(it));
        let text = match (route, filters::undecided(old, new)) {
            (Some(route), _) => format!("the route depends on {}", route.input),
            (None, Some(filter)) => format!("depends on filter {}", filter.id),
            (None, None) if connections_max(new) < connections_max(old) => {
                "connections_per_client is lower".to_owned()
            }
            (None, None) => forwarding_doubt(old, new)?.to_owned(),
        };
        Some(Difference::unknown(Scope::Request, text))
    }
}

/// The share of its traffic that `split` sends to a subset of a cluster.
pub(super) fn share_of(split: &Split, cluster: &Cluster, subset: Option<&Labels>) -> f64 {
    let targets = split
        .shares()
        .filter(|(it, _)| it.cluster.key == cluster.key && it.subset.as_ref() == subset);
    targets.map(|(_, weight)| f64::from(weight)).sum::<f64>() / f64::from(split.total)
}
