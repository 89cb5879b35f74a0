//! Serves `bind: ":port"` on both IP families, by giving the listener a twin for the other family.
//!
//! One socket for both would show IPv4 clients as `::ffff:a.b.c.d`, and could replace the IPv4
//! socket of a running listener only by closing it.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use proxy_config::compiled::{CompiledConfig, Edition, Listener, ResourceName};

use crate::net::bind::has_family;

/// The listeners to bind, by their name or their [`twin_name`].
pub(super) type Wanted = BTreeMap<ResourceName, Arc<Listener>>;

/// The listeners of `config`, and their twins.
pub(super) fn with_twins(config: &CompiledConfig) -> Wanted {
    let mut wanted = config.listeners.clone();
    if config.edition() < Edition::V0_3 {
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

/// No resource has such a name, and it sorts after `name`.
pub(super) fn twin_name(name: &ResourceName) -> ResourceName {
    ResourceName {
        namespace: name.namespace.clone(),
        name: format!("{} (other IP family)", name.name).into(),
    }
}
