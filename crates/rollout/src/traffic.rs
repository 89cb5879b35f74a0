//! Request counters, in total and by listener, virtual host and route.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::latency::Latency;
use crate::text::Quoted;

/// A sum keeps this many series. Further ones count only towards its total.
const SERIES_MAX: usize = 20_000;

/// The counters of one series.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Counts {
    /// Finished requests and TCP connections.
    pub requests: u64,
    /// 5xx responses, gRPC errors and failed TCP connections.
    pub errors: u64,
    /// 4xx responses.
    pub client_errors: u64,
    /// The durations of the requests.
    pub latency: Latency,
}

impl Counts {
    pub(crate) fn add(&mut self, other: &Self) {
        *self = self.combine(other, u64::saturating_add);
    }

    fn combine(&self, other: &Self, operation: fn(u64, u64) -> u64) -> Self {
        Self {
            requests: operation(self.requests, other.requests),
            errors: operation(self.errors, other.errors),
            client_errors: operation(self.client_errors, other.client_errors),
            latency: self.latency.combine(other.latency, operation),
        }
    }
}

/// A part of the traffic that is judged separately.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Series {
    /// The traffic of a listener.
    Listener(String),
    /// The traffic of a virtual host.
    Host(String),
    /// The traffic of a route.
    Route {
        /// The route's virtual host.
        host: String,
        /// What identifies the route across versions: its name or its match, not its position.
        route: String,
    },
}

impl Series {
    /// The virtual host, if this is a route.
    pub(crate) fn parent(&self) -> Option<&str> {
        match self {
            Self::Route { host, .. } => Some(host),
            Self::Listener(_) | Self::Host(_) => None,
        }
    }

    pub(crate) fn name_bytes(&self) -> usize {
        match self {
            Self::Route { host, route } => host.len() + route.len(),
            Self::Listener(name) | Self::Host(name) => name.len(),
        }
    }
}

impl fmt::Display for Series {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // No resource has these names, so they would mean nothing to the reader.
            Self::Listener(name) | Self::Host(name) if name == "_service-port" => {
                f.write_str("local service instances")
            }
            Self::Listener(name) if name == "_service-calls" => f.write_str("services"),
            Self::Host(name) if name == "_other" => f.write_str("other virtual hosts"),
            Self::Host(name) if name.contains("service:") => {
                write!(f, "service {}", Quoted(&name.replacen("service:", "", 1)))
            }
            Self::Listener(name) => write!(f, "listener {}", Quoted(name)),
            Self::Host(name) => write!(f, "virtual host {}", Quoted(name)),
            Self::Route { host, route } => write!(f, "route {} of {}", Quoted(route), Quoted(host)),
        }
    }
}

/// The traffic of one or more nodes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Traffic {
    /// All of it, including requests that matched no route.
    pub total: Counts,
    /// The series that have traffic.
    #[serde(with = "pairs")]
    pub series: BTreeMap<Series, Counts>,
}

impl Traffic {
    /// The counters of a series, or the total for `None`.
    pub(crate) fn get(&self, series: Option<&Series>) -> Counts {
        match series {
            Some(series) => self.series.get(series).copied().unwrap_or_default(),
            None => self.total,
        }
    }

    /// The requests to these virtual hosts, or all requests if there are none.
    pub(crate) fn requests_to(&self, hosts: &BTreeSet<String>) -> u64 {
        if hosts.is_empty() {
            return self.total.requests;
        }
        let requests = |host: &String| self.get(Some(&Series::Host(host.clone()))).requests;
        hosts.iter().map(requests).fold(0, u64::saturating_add)
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.total.add(&other.total);
        for (series, counts) in &other.series {
            if let Some(sum) = self.series.get_mut(series) {
                sum.add(counts);
            } else if self.series.len() < SERIES_MAX {
                self.series.insert(series.clone(), *counts);
            }
        }
    }

    /// The traffic since an earlier reading of the same process.
    pub(crate) fn since(&self, earlier: &Self) -> Self {
        let total = self.total.combine(&earlier.total, u64::saturating_sub);
        let difference = |(series, counts): (&Series, &Counts)| {
            let counts = counts.combine(&earlier.get(Some(series)), u64::saturating_sub);
            // Reports are bounded, so a series can enter one with its whole past.
            let is_new = !earlier.series.contains_key(series);
            let is_plausible = !is_new || counts.requests <= total.requests.saturating_mul(2);
            (counts.requests > 0 && is_plausible).then(|| (series.clone(), counts))
        };
        let series = self.series.iter().filter_map(difference).collect();
        Self { total, series }
    }
}

/// JSON has only strings as keys, so the series are stored as a list.
mod pairs {
    use serde::{Deserializer, Serializer};

    use super::{BTreeMap, Counts, Deserialize, Series};

    pub(super) fn serialize<S: Serializer>(
        series: &BTreeMap<Series, Counts>,
        out: S,
    ) -> Result<S::Ok, S::Error> {
        out.collect_seq(series)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        input: D,
    ) -> Result<BTreeMap<Series, Counts>, D::Error> {
        Vec::<(Series, Counts)>::deserialize(input).map(BTreeMap::from_iter)
    }
}
