//! The table of views: each one's name, JSON, parameters and access.

use std::fmt;
use std::str::FromStr;

use crate::view::common::ViewError;

/// A row of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ViewSpec {
    /// The name in URLs.
    pub name: &'static str,
    /// A query with any other parameter is invalid.
    pub parameters: &'static [&'static str],
    /// The access of the role `monitor`.
    pub monitors: MonitorAccess,
    /// The access of a user who may read only some namespaces.
    pub teams: TeamAccess,
}

/// A monitor may see names, states and figures, but no config and no single request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MonitorAccess {
    /// It may not query the view.
    Denied,
    /// It gets the whole view.
    Allowed,
    /// Its queries get a parameter that keeps the config out of the view.
    Restricted {
        /// The parameter's name.
        parameter: &'static str,
        /// The value that overrides the client's own.
        value: &'static str,
    },
}

/// A team that may query a view gets only the part that concerns its namespaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TeamAccess {
    /// It may not query the view.
    Denied,
    /// It may use every parameter.
    Allowed,
    /// This parameter must name something in one of its namespaces. Otherwise the response would
    /// reveal what exists in the others.
    InOwnNamespace(&'static str),
    /// It may not use this parameter.
    Without(&'static str),
}

/// Defines [`ViewName`] from rows of `Variant -> TypeOfTheJson { fields of ViewSpec }`.
macro_rules! views {
    ($($(#[$doc:meta])* $view:ident -> $json:ty { $($spec:tt)* })*) => {
        /// The name of a view, as in `/ui/api/VIEW` and `Views.Query`.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum ViewName {
            $($(#[$doc])* $view,)*
        }

        impl ViewName {
            /// Every view.
            pub const ALL: [Self; [$(stringify!($view)),*].len()] = [$(Self::$view),*];

            /// The view's row in the table.
            pub fn spec(self) -> &'static ViewSpec {
                match self {
                    $(Self::$view => &ViewSpec { $($spec)* },)*
                }
            }
        }

        /// Adds the JSON of every view to the generator's definitions.
        #[cfg(test)]
        pub(super) fn add_schemas(generator: &mut schemars::SchemaGenerator) {
            $(generator.subschema_for::<$json>();)*
        }
    };
}

views! {
    /// Quorum, nodes and the traffic of the whole mesh.
    Overview -> super::Overview {
        name: "overview",
        parameters: &[],
        monitors: MonitorAccess::Allowed,
        teams: TeamAccess::Denied,
    }
    /// The traffic graph.
    Graph -> super::TrafficGraph {
        name: "graph",
        parameters: &["search", "focus", "show", "node", "limit"],
        // It shows the conditions of routes, such as the value of a secret header.
        monitors: MonitorAccess::Denied,
        teams: TeamAccess::Denied,
    }
    /// The health of endpoints.
    Endpoints -> super::Endpoints {
        name: "endpoints",
        parameters: &["cluster", "search", "state", "limit"],
        monitors: MonitorAccess::Allowed,
        teams: TeamAccess::InOwnNamespace("cluster"),
    }
    /// Services and the health of their instances.
    Instances -> super::Instances {
        name: "instances",
        parameters: &["service", "limit", "settings"],
        monitors: MonitorAccess::Allowed,
        teams: TeamAccess::InOwnNamespace("service"),
    }
    /// The busiest nodes, listeners, virtual hosts, routes, clusters or endpoints.
    Top -> super::Top {
        name: "top",
        parameters: &["details", "by", "sort", "search", "node", "limit"],
        monitors: MonitorAccess::Restricted { parameter: "details", value: "false" },
        teams: TeamAccess::Allowed,
    }
    /// Recent failed requests.
    Errors -> super::Errors {
        name: "errors",
        parameters: &["request_id", "node", "cluster", "host", "status", "search", "limit"],
        monitors: MonitorAccess::Denied,
        teams: TeamAccess::Allowed,
    }
    /// The timeline of events.
    Events -> super::Events {
        name: "events",
        parameters: &["kind", "node", "since_ms", "search", "limit"],
        monitors: MonitorAccess::Allowed,
        teams: TeamAccess::Allowed,
    }
    /// Checks of the mesh's health.
    Doctor -> super::Doctor {
        name: "doctor",
        parameters: &["fresh", "can_stop"],
        monitors: MonitorAccess::Allowed,
        teams: TeamAccess::Without("can_stop"),
    }
    /// Certificates and their expiry.
    Certificates -> super::Certificates {
        name: "certificates",
        parameters: &[],
        monitors: MonitorAccess::Allowed,
        teams: TeamAccess::Allowed,
    }
    /// The resources of the config.
    Config -> super::Config {
        name: "config",
        parameters: &["version", "kind", "search", "resource", "limit"],
        monitors: MonitorAccess::Denied,
        teams: TeamAccess::Denied,
    }
    /// The versions of the config.
    History -> super::History {
        name: "history",
        parameters: &["before", "limit"],
        monitors: MonitorAccess::Denied,
        teams: TeamAccess::Denied,
    }
    /// One version, with its changes.
    Version -> super::Version {
        name: "version",
        parameters: &["version"],
        monitors: MonitorAccess::Denied,
        teams: TeamAccess::Denied,
    }
    /// The difference between two versions.
    Diff -> super::Diff {
        name: "diff",
        parameters: &["from", "to"],
        monitors: MonitorAccess::Denied,
        teams: TeamAccess::Denied,
    }
    /// The active roll-out and the finished ones.
    Rollouts -> super::Rollouts {
        name: "rollouts",
        parameters: &[],
        monitors: MonitorAccess::Allowed,
        teams: TeamAccess::Denied,
    }
    /// The predicted impact of recent dry runs and changes.
    Impact -> crate::impact::Impacts {
        name: "impact",
        parameters: &["version"],
        monitors: MonitorAccess::Denied,
        teams: TeamAccess::Denied,
    }
    /// How a request would be routed.
    Explain -> super::Explain {
        name: "explain",
        parameters: &["url", "method", "host", "header", "client_ip"],
        monitors: MonitorAccess::Denied,
        teams: TeamAccess::Allowed,
    }
    /// The calls between services, and their policy.
    Services -> super::Services {
        name: "services",
        parameters: &["search", "focus", "show", "limit", "observed"],
        monitors: MonitorAccess::Denied,
        teams: TeamAccess::Denied,
    }
    /// The xDS ports and their clients.
    Xds -> super::Xds {
        name: "xds",
        parameters: &["limit"],
        monitors: MonitorAccess::Allowed,
        teams: TeamAccess::Denied,
    }
}

impl ViewName {
    /// The name in URLs.
    pub fn as_str(self) -> &'static str {
        self.spec().name
    }
}

impl fmt::Display for ViewName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for ViewName {
    type Err = ViewError;

    fn from_str(name: &str) -> Result<Self, ViewError> {
        let found = Self::ALL.into_iter().find(|view| view.as_str() == name);
        found.ok_or_else(|| {
            let known = Self::ALL.map(Self::as_str).join(", ");
            ViewError::NotFound(format!("unknown view; use one of {known}"))
        })
    }
}
