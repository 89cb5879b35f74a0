//! An explanation for people to read.

use std::fmt;

use super::{ExplainedEndpoint, ExplainedRoute, ExplainedTarget, Explanation, HashedEndpoint};
use crate::compiled::{Balance, UpstreamHttp};
use crate::value::units::Size;

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} {} for host {}", self.method, self.path, self.host)?;
        if let Some(listener) = &self.listener {
            writeln!(
                f,
                "listener {} ({} {})",
                listener.name, listener.protocol, listener.bind
            )?;
            if !listener.certificates.is_empty() {
                writeln!(f, "  certificates: {}", listener.certificates.join(", "))?;
            }
            listener.fmt(f)?;
        }
        if let Some(host) = &self.virtual_host {
            writeln!(
                f,
                "virtual host {} ({})",
                host.name,
                host.domains.join(", ")
            )?;
        }
        for (at, route) in self.tried.iter().enumerate() {
            if self.omitted_routes > 0 && at + 1 == self.tried.len() {
                writeln!(f, "  ... {} more routes do not match", self.omitted_routes)?;
            }
            write!(f, "  routes[{}] {}: ", route.index, route.conditions)?;
            match &route.mismatch {
                Some(mismatch) => writeln!(f, "no, {mismatch}")?,
                None => writeln!(f, "matches")?,
            }
        }
        if let Some(chosen) = &self.chosen {
            chosen.fmt(f)?;
        }
        writeln!(
            f,
            "=> {} (config revision {})",
            self.outcome, self.config_revision
        )
    }
}

impl fmt::Display for ExplainedRoute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.headers.fmt(f)?;
        if self.targets.is_empty() {
            return Ok(());
        }
        let idle = if self.is_connection() { "idle " } else { "" };
        match self.timeout {
            Some(timeout) if self.timeout_ends_at_head => {
                writeln!(f, "timeout {timeout} for the response head")?;
            }
            Some(timeout) => writeln!(f, "{idle}timeout {timeout}")?,
            None => writeln!(f, "no {idle}timeout")?,
        }
        match self.idle_timeout {
            Some(time) if time.0.is_zero() => writeln!(f, "no idle timeout")?,
            Some(time) => writeln!(f, "idle timeout {time}")?,
            None => {}
        }
        match self.grpc_timeout_max {
            Some(time) if time.0.is_zero() => writeln!(f, "a call of gRPC chooses its timeout")?,
            Some(time) => writeln!(f, "a call of gRPC chooses its timeout, up to {time}")?,
            None => {}
        }
        if let Some(time) = self.max_stream_duration {
            writeln!(f, "at most {time} from head to end")?;
        }
        if let Some(most) = self.max_request_body {
            writeln!(f, "bodies of at most {}", Size(most))?;
        }
        if let Some(retry) = &self.retry {
            retry.fmt(f)?;
        }
        if !self.upgrades.is_empty() {
            writeln!(f, "clients may go over to {}", self.upgrades)?;
        }
        if !self.hash.is_empty() {
            writeln!(f, "hash on {}", self.hash.join("; "))?;
        }
        self.mirror
            .iter()
            .try_for_each(|mirror| writeln!(f, "mirror {mirror}"))?;
        self.targets.iter().try_for_each(|target| {
            target.fmt(f)?;
            if target.hashes() && self.hash.is_empty() {
                return writeln!(f, "  nothing is hashed here: endpoints are drawn at random");
            }
            target.tell_hashed_to(f)
        })
    }
}

impl fmt::Display for ExplainedTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let share = f64::from(self.weight) * 100.0 / f64::from(self.total_weight);
        let Self {
            cluster,
            connect_timeout,
            panic_threshold,
            ..
        } = self;
        write!(
            f,
            "cluster {cluster}: {share:.1} % of the requests, by {}; connect timeout \
             {connect_timeout}, panic threshold {panic_threshold} %",
            self.balance.as_str()
        )?;
        self.tell_connections(f)?;
        if let Some(window) = self.slow_start {
            write!(f, ", slow start {window}")?;
        }
        if self.prefer_zone {
            write!(f, ", own zone first")?;
        }
        if self.balance == Balance::RingHash && self.minimum_ring_size > 0 {
            write!(f, ", a ring of {} points or more", self.minimum_ring_size)?;
        }
        if let Some(most) = self.hash_balance_factor {
            write!(f, ", none takes more than {most} % of its fair share")?;
        }
        if self.http != UpstreamHttp::H1 {
            write!(f, ", spoken to by {}", self.http.as_str())?;
        }
        if let Some(version) = self.proxy_protocol {
            write!(
                f,
                ", told the client by the PROXY protocol {}",
                version.as_str()
            )?;
        }
        writeln!(f)?;
        self.tell_limits(f)?;
        if let Some(tls) = &self.tls {
            writeln!(f, "  {tls}")?;
        }
        self.headers.fmt(f)?;
        if let Some(subset) = &self.subset {
            writeln!(f, "  subset: {subset}")?;
        }
        if let Some(probe) = &self.probe {
            writeln!(f, "  probed by {probe}")?;
        }
        if let Some(outlier) = &self.outlier {
            writeln!(f, "  ejected after {outlier}")?;
        }
        for origin in &self.origins {
            writeln!(f, "  endpoints of {origin}")?;
        }
        if self.endpoints.is_empty() {
            writeln!(f, "  no endpoint: requests are answered 503")?;
        }
        let mut endpoints = self.endpoints.iter();
        endpoints.try_for_each(|endpoint| endpoint.fmt(f))?;
        let mut unused = self.unused.iter();
        unused.try_for_each(|unused| writeln!(f, "  not used: {unused}"))
    }
}

impl ExplainedTarget {
    /// Whether what a client is known by decides on its endpoint.
    pub(crate) fn hashes(&self) -> bool {
        matches!(self.balance, Balance::RingHash | Balance::Maglev)
    }

    fn tell_hashed_to(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.hashed_to {
            Some(HashedEndpoint::Endpoint(to)) => {
                let busy = self.hash_balance_factor.map_or("", |_| "is too busy or ");
                writeln!(
                    f,
                    "  the hash leads to {to}, unless that {busy}cannot be reached"
                )
            }
            Some(HashedEndpoint::WhyNot(why)) => writeln!(f, "  no endpoint can be named: {why}"),
            None => Ok(()),
        }
    }

    fn tell_connections(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(most) = self.max_requests_per_connection {
            write!(f, ", at most {most} requests per connection")?;
        }
        if let Some(most) = self.max_connection_duration {
            write!(f, ", connections for at most {most}")?;
        }
        if let Some((interval, timeout)) = self.connection_keepalive {
            write!(
                f,
                ", a PING every {interval} that is answered within {timeout}"
            )?;
        }
        Ok(())
    }

    /// What may be in flight, and who is left out of the balance.
    fn tell_limits(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A node of an older version says neither.
        if let (Some(limits), Some(idle)) = (&self.limits, self.idle_timeout) {
            let (connections, waiting) = (limits.connections, limits.pending);
            write!(
                f,
                "  at most {connections} connections, {waiting} requests waiting"
            )?;
            if self.http != UpstreamHttp::H1 {
                write!(f, ", {} under way", limits.requests)?;
            }
            let (share, retries) = (limits.retry_budget, limits.retries);
            writeln!(
                f,
                ", and {share} % or {retries} retries; idle connections for {idle}"
            )?;
        }
        if let (Some(options), Some(tunnels)) = (self.http_options, self.tunnels) {
            writeln!(f, "  {tunnels}; {options}")?;
        }
        let has_levels = self.endpoints.iter().any(|endpoint| endpoint.priority > 0);
        if has_levels || self.prefer_zone {
            let factor = self.overprovisioning_factor;
            let level = if has_levels {
                "each priority"
            } else {
                "the own zone"
            };
            writeln!(f, "  {level} bears {factor} % of its healthy share")?;
        }
        if self.panic_mode {
            writeln!(f, "  PANIC: too few endpoints are healthy, so all are used")?;
        }
        Ok(())
    }
}

impl fmt::Display for ExplainedEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "  {} weight {}", self.address, self.weight)?;
        if let Some(zone) = &self.zone {
            write!(f, ", zone {zone}")?;
        }
        if self.priority > 0 {
            write!(f, ", priority {}", self.priority)?;
        }
        if !self.labels.is_empty() {
            write!(f, ", {}", self.labels)?;
        }
        if let Some(source) = &self.source {
            write!(f, ", {source}")?;
        }
        if self.outside_subset {
            return writeln!(f, ": not in the subset");
        }
        write!(f, ": {}", self.health.verdict)?;
        if !self.health.unhealthy_by.is_empty() {
            write!(
                f,
                " (unhealthy says {})",
                self.health.unhealthy_by.join(", ")
            )?;
        }
        if self.held {
            f.write_str(", held back until a probe passes")?;
        }
        if let Some(share) = self.health.slow_start_percent {
            write!(f, ", starting slowly ({share} % of its weight)")?;
        }
        if let Some(ejected) = &self.health.ejected {
            write!(
                f,
                ", ejected for {} ({} left)",
                ejected.reason, ejected.remaining
            )?;
        }
        if let Some(left) = self.health.connect_backoff {
            write!(f, ", passed by as it could not be reached ({left} left)")?;
        }
        writeln!(f)
    }
}
