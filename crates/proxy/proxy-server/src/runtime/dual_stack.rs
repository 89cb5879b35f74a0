//! Serves `bind: ":port"` on both IP families, by giving the listener a twin for the other family.
//!
//! One socket for both would show IPv4 clients as `::ffff:a.b.c.d`, and could replace the IPv4
//! socket of a running listener only by closing it.
//!
//! With `http3`, both get a further twin for their UDP port.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use proxy_config::compiled::{CompiledConfig, Listener, ResourceName};

use crate::net::bind::has_family;

const HTTP3_SUFFIX: &str = " (HTTP/3)";

/// The listeners to bind, by their name or one of their [`twin_names`].
pub(super) type Wanted = BTreeMap<ResourceName, Arc<Listener>>;

/// The listeners of `config`, and their twins.
pub(super) fn with_twins(config: &CompiledConfig) -> Wanted {
    let mut wanted = with_both_families(config);
    let http3 = wanted.iter().filter(|(_, listener)| listener.has_http3());
    let twins: Vec<_> = http3
        .map(|(name, it)| (http3_name(name), it.clone()))
        .collect();
    wanted.extend(twins);
    wanted
}

fn with_both_families(config: &CompiledConfig) -> Wanted {
    let mut wanted = config.listeners.clone();
    if !config.defaults.bind_ipv6 {
        return wanted;
    }
    for listener in config.listeners.values().filter(|it| it.is_any_family) {
        let bind = match listener.bind {
            SocketAddr::V4(own) => SocketAddr::from((Ipv6Addr::UNSPECIFIED, own.port())),
            SocketAddr::V6(own) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, own.port())),
        };
        if has_family(bind) {
            let twin = Listener {
                bind,
                ..Listener::clone(listener)
            };
            wanted.insert(twin_name(&listener.name), Arc::new(twin));
        }
    }
    wanted
}

/// The names of all twins that a listener may have.
pub(super) fn twin_names(name: &ResourceName) -> [ResourceName; 3] {
    [
        twin_name(name),
        http3_name(name),
        http3_name(&twin_name(name)),
    ]
}

pub(super) fn http3_name(name: &ResourceName) -> ResourceName {
    ResourceName {
        namespace: name.namespace.clone(),
        name: format!("{}{HTTP3_SUFFIX}", name.name).into(),
    }
}

pub(super) fn is_http3_twin(name: &ResourceName) -> bool {
    name.name.ends_with(HTTP3_SUFFIX)
}

/// No resource has such a name, and it sorts after `name`.
fn twin_name(name: &ResourceName) -> ResourceName {
    ResourceName {
        namespace: name.namespace.clone(),
        name: format!("{} (other IP family)", name.name).into(),
    }
}
