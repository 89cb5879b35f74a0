//! What decides the config of an xDS client.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use model::NodeName;
use proxy_config::compiled::TargetNode;
use proxy_config::{NodeClass, SelectorTerms};
use xds_resources::Flavor;
use xds_server::{ClientInfo, ClientKind};

/// The name of a client whose own is not a valid node name.
const UNNAMED: &str = "unnamed-xds-client";
const ZONE_LABEL: &str = "zone";

/// A client as `nodes` selectors and the translator see it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Profile {
    name: NodeName,
    labels: BTreeMap<String, String>,
    /// For load balancing. It selects resources only if it is also among the labels.
    zone: Option<String>,
    flavor: Flavor,
    is_authenticated: bool,
}

/// Clients with the same key get the same resources.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ViewKey {
    class: NodeClass,
    pub(crate) zone: Option<String>,
    pub(crate) flavor: Flavor,
    pub(crate) is_authenticated: bool,
}

impl Profile {
    /// A client without a certificate. It chooses its name and labels, and so gets no credentials.
    pub(crate) fn claimed(client: &ClientInfo) -> Self {
        let mut labels = client.labels.clone();
        labels.extend((client.zone.clone()).map(|zone| (ZONE_LABEL.to_owned(), zone)));
        Self {
            is_authenticated: false,
            ..Self::authenticated(&client.id, labels, client)
        }
    }

    /// A client whose certificate proves `name` and `labels`. What it claims selects nothing,
    /// because selectors decide which Secrets it gets.
    pub(crate) fn authenticated(
        name: &str,
        labels: BTreeMap<String, String>,
        client: &ClientInfo,
    ) -> Self {
        Self {
            name: name.parse().unwrap_or_else(|_| unnamed()),
            zone: labels.get(ZONE_LABEL).or(client.zone.as_ref()).cloned(),
            labels,
            flavor: match client.kind {
                ClientKind::Envoy => Flavor::Envoy,
                ClientKind::Grpc => Flavor::Grpc,
            },
            is_authenticated: true,
        }
    }

    /// A client that no selector selects.
    pub(crate) fn plain(flavor: Flavor) -> Self {
        Self {
            name: unnamed(),
            labels: BTreeMap::new(),
            zone: None,
            flavor,
            is_authenticated: false,
        }
    }

    pub(crate) fn flavor(&self) -> Flavor {
        self.flavor
    }

    pub fn target(&self) -> TargetNode {
        TargetNode {
            node: self.name.clone(),
            labels: self.labels.clone(),
            proxy_ip: Ipv4Addr::UNSPECIFIED.into(),
        }
    }

    /// Its key under the config that has these selectors.
    pub(crate) fn key(&self, selectors: &SelectorTerms) -> ViewKey {
        ViewKey {
            class: selectors.class_of(&self.target()),
            zone: self.zone.clone(),
            flavor: self.flavor,
            is_authenticated: self.is_authenticated,
        }
    }
}

fn unnamed() -> NodeName {
    UNNAMED.parse().expect("the constant is a valid name")
}
