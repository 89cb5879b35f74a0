//! The text output of `skein explain`.

use std::fmt;

use proxy_config::compiled::{Balance, Cluster, UpstreamHttp};

use super::Explanation;
use super::live::HashedEndpoint;
use super::target::{ExplainedEndpoint, ExplainedTarget};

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
        if let Some(service) = &self.service {
            service.fmt(f)?;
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
        self.filters.iter().try_for_each(|filter| filter.fmt(f))?;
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
        self.fmt_connections(f)?;
        if let Some(window) = self.slow_start {
            write!(f, ", slow start {window}")?;
        }
        if self.prefer_zone {
            write!(f, ", local zone preferred")?;
        }
        if self.balance == Balance::RingHash && self.minimum_ring_size > 0 {
            write!(f, ", minimum ring size {}", self.minimum_ring_size)?;
        }
        if let Some(max) = self.hash_balance_factor {
            write!(f, ", hash balance factor {max} %")?;
        }
        if self.http != UpstreamHttp::H1 {
            write!(f, ", upstream protocol {}", self.http.as_str())?;
        }
        if let Some(version) = self.proxy_protocol {
            write!(f, ", PROXY protocol {}", version.as_str())?;
        }
        writeln!(f)?;
        self.fmt_limits(f)?;
        if let Some(service) = &self.service {
            writeln!(f, "  mutual TLS to the instances of Service/{service}")?;
        }
        if let Some(tls) = &self.tls {
            writeln!(f, "  {tls}")?;
        }
        self.headers.fmt(f)?;
        if let Some(subset) = &self.subset {
            writeln!(f, "  subset: {subset}")?;
        }
        if let Some(probe) = &self.probe {
            writeln!(f, "  health check: {probe}")?;
        }
        if let Some(outlier) = &self.outlier {
            writeln!(f, "  outlier ejection after {outlier}")?;
        }
        for origin in &self.origins {
            writeln!(f, "  endpoints from {origin}")?;
        }
        if self.endpoints.is_empty() {
            writeln!(f, "  no endpoints: requests get a 503")?;
        }
        let mut endpoints = self.endpoints.iter();
        endpoints.try_for_each(|endpoint| endpoint.fmt(f))?;
        let mut unused = self.unused.iter();
        unused.try_for_each(|unused| writeln!(f, "  not used: {unused}"))
    }
}

impl ExplainedTarget {
    /// Whether the route's hash policies select the endpoint.
    pub(crate) fn hashes(&self) -> bool {
        matches!(self.balance, Balance::RingHash | Balance::Maglev)
    }

    pub(super) fn fmt_hashed_endpoint(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.hashed_to {
            Some(HashedEndpoint::Endpoint(to)) => {
                let busy = self.hash_balance_factor.map_or("", |_| "is overloaded or ");
                writeln!(
                    f,
                    "  the hash selects {to}, unless it {busy}cannot be reached"
                )
            }
            Some(HashedEndpoint::WhyNot(why)) => {
                writeln!(f, "  the hashed endpoint is unknown: {why}")
            }
            None => Ok(()),
        }
    }

    fn fmt_connections(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(max) = self.max_requests_per_connection {
            write!(f, ", at most {max} requests per connection")?;
        }
        if let Some(max) = self.max_connection_duration {
            write!(f, ", max connection duration {max}")?;
        }
        if let Some(http2) = self.http2 {
            write!(f, ", {http2}")?;
        }
        if let Some((interval, timeout)) = self.connection_keepalive {
            write!(f, ", HTTP/2 PING every {interval} with timeout {timeout}")?;
        }
        Ok(())
    }

    /// Writes the limits, the overprovisioning factor and the panic state.
    fn fmt_limits(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // An older node sends neither field.
        if let (Some(limits), Some(idle)) = (&self.limits, self.idle_timeout) {
            let (connections, waiting) = (limits.connections, limits.pending);
            write!(
                f,
                "  limits: {connections} connections, {waiting} pending requests"
            )?;
            if self.http != UpstreamHttp::H1 {
                write!(f, ", {} requests in flight", limits.requests)?;
            }
            let (share, retries) = (limits.retry_budget, limits.retries);
            writeln!(
                f,
                ", retry budget {share} % or {retries} retries; pool idle timeout {idle}"
            )?;
        }
        if let (Some(options), Some(tunnels)) = (self.http_options, self.tunnels) {
            writeln!(f, "  {tunnels}; {options}")?;
        }
        let has_levels = self.endpoints.iter().any(|endpoint| endpoint.priority > 0);
        // A Service gets its factor together with its instances.
        let has_factor = self.service.is_none() || !self.endpoints.is_empty();
        if self.overprovisioning_factor == Cluster::WITHOUT_PARTIAL_SPILLOVER {
            writeln!(
                f,
                "  calls stay in the zone while it has a healthy instance"
            )?;
        } else if has_levels || (self.prefer_zone && has_factor) {
            let factor = self.overprovisioning_factor;
            let level = if has_levels {
                "each priority"
            } else {
                "the local zone"
            };
            writeln!(f, "  overprovisioning factor {factor} % for {level}")?;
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
                " (reported unhealthy by {})",
                self.health.unhealthy_by.join(", ")
            )?;
        }
        if self.held {
            f.write_str(", held back until a health check passes")?;
        }
        if let Some(share) = self.health.slow_start_percent {
            write!(f, ", in slow start ({share} % of its weight)")?;
        }
        if let Some(ejected) = &self.health.ejected {
            write!(
                f,
                ", ejected for {} ({} left)",
                ejected.reason, ejected.remaining
            )?;
        }
        if let Some(left) = self.health.connect_backoff {
            write!(f, ", in backoff after a failed connect ({left} left)")?;
        }
        writeln!(f)
    }
}
