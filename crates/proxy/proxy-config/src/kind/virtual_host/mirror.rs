//! Request mirroring: the `mirror` field of a route.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::kind::cluster::Cluster;
use crate::kind::context::CompileContext;
use crate::kind::dependency::Dependency;
use crate::kind::service::port::PortRef;
use crate::kind::split::{Destination, Traffic, check_subset};
use crate::validation::Validator;
use crate::value::is_default;
use crate::value::labels::Labels;
use crate::value::name::Reference;
use crate::value::percent::Percent;

const MIRRORS_MAX: usize = 4;

/// Sends copies of requests to another cluster and discards its responses (Envoy's shadowing). The
/// copy is sent once the request has been received, and never delays it. It is skipped if the body
/// exceeds `buffering` or was not read because no endpoint was reachable, if the worker has 128
/// copies in flight, or if the mirror cluster is at its limits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MirrorSpec {
    /// The cluster that receives the copies. Required unless `service` is set.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<Reference>,
    /// The Service that receives the copies, in place of `to`.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<Reference>,
    /// The port of `service`, by name or number.
    ///
    /// Default: as for a route's target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<PortRef>,
    /// Sends the copies only to the endpoints with these labels, such as `{ version: v2 }`. The
    /// route's `subset` does not apply to a mirror.
    ///
    /// Default: all endpoints.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub subset: BTreeMap<String, String>,
    /// The percentage of requests to mirror, 0 to 100, such as 0.5.
    ///
    /// Default: `100`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub percent: Percent,
    /// Keeps the request's host. If `false`, `-shadow` is appended to the name, as in Envoy, so
    /// that the receiver can recognize copies. With `host_from_endpoint`, the copy always uses its
    /// own endpoint's hostname.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub keep_host: bool,
}

impl MirrorSpec {
    pub(super) fn validate_all(mirrors: &[Self], at: Validator<'_>) {
        at.max_entries(mirrors.len(), MIRRORS_MAX, "remove some");
        for (index, mirror) in mirrors.iter().enumerate().take(MIRRORS_MAX) {
            let at = at.item(index);
            at.reject_if(
                mirror.to.is_some() == mirror.service.is_some(),
                "a mirror needs exactly one target; set `to: <cluster>` or `service: <service>`",
            );
            at.field("port").reject_if(
                mirror.to.is_some() && mirror.port.is_some(),
                "only a Service has ports; remove this field",
            );
            at.field("subset").label_names(&mirror.subset);
            let is_same =
                |it: &Self| it.destination() == mirror.destination() && it.subset == mirror.subset;
            if let Some(destination) = mirror.destination()
                && mirrors[..index].iter().any(is_same)
            {
                at.reject_duplicate(destination);
            }
        }
    }

    fn destination(&self) -> Option<Destination<'_>> {
        Destination::either(self.to.as_ref(), self.service.as_ref())?.with_port(self.port.as_ref())
    }

    /// The dependency of the mirror at `path`.
    pub fn reference(&self, namespace: &Arc<str>, path: &str) -> Option<Dependency<'_>> {
        let field = if self.to.is_some() { "to" } else { "service" };
        let dependency =
            self.destination()?
                .dependency(namespace, format!("{path}.{field}"), Traffic::Http);
        if self.subset.is_empty() {
            return Some(dependency);
        }
        let path = Some(format!("{path}.subset"));
        Some(dependency.require_at(path, move |_, target| check_subset(target, &self.subset)))
    }

    /// `None` if the cluster is missing.
    pub(super) fn compile(&self, context: &CompileContext<'_>) -> Option<Mirror> {
        let Self {
            to: _,
            service: _,
            port: _,
            subset,
            percent,
            keep_host,
        } = self;
        Some(Mirror {
            cluster: self.destination()?.resolve(context)?,
            subset: (!subset.is_empty()).then(|| subset.into()),
            percent: *percent,
            keep_host: *keep_host,
        })
    }
}

/// A compiled request mirror.
#[derive(Debug)]
pub struct Mirror {
    /// The cluster.
    pub cluster: Arc<Cluster>,
    /// The labels that select a subset of the endpoints; `None` uses all.
    pub subset: Option<Labels>,
    /// The percentage of requests that are mirrored.
    pub percent: Percent,
    /// Whether the copy keeps the request's host. Otherwise `-shadow` is appended to the name or
    /// IPv4 address.
    pub keep_host: bool,
}

impl Mirror {
    /// Whether a request is mirrored. `draw` must be uniform in `0..Percent::WHOLE`.
    pub fn is_sampled(&self, draw: u32) -> bool {
        draw < self.percent.millionths()
    }

    /// The host of the copy of a request for `host`.
    pub fn host<'a>(&self, host: &'a str) -> Cow<'a, str> {
        // An IPv6 literal cannot take a suffix.
        if self.keep_host || host.starts_with('[') {
            return Cow::Borrowed(host);
        }
        let (name, port) = host.split_at(host.find(':').unwrap_or(host.len()));
        Cow::Owned(format!("{name}-shadow{port}"))
    }
}

impl fmt::Display for Mirror {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} % to {}", self.percent, self.cluster.name)?;
        if let Some(subset) = &self.subset {
            write!(f, " ({subset})")?;
        }
        f.write_str(if self.keep_host { ", host kept" } else { "" })
    }
}
