//! Whose `x-forwarded-for` a connection manager trusts.

use crate::envoy::address;
use crate::envoy::extension::Extension;
use crate::envoy::read::{Lost, Read, lost, push_new};
use crate::field::Field;
use crate::finding::Impact::{Behavior, Security};

/// A Listener's `trusted_hops` and `trusted_proxies`.
#[derive(Default, PartialEq)]
pub(super) struct Trust {
    pub(super) hops: u64,
    pub(super) proxies: Vec<String>,
}

impl Trust {
    /// `checks_peer` is whether the chain has rules on the address of the connection.
    pub(super) fn of(manager: Field<'_>, checks_peer: bool) -> Result<Self, Lost> {
        let mut proxies = Vec::new();
        let uses_peer = manager.flag_of("use_remote_address") == Some(true);
        let mut configured = manager.number_of("xff_num_trusted_hops").unwrap_or(0);
        for field in manager.list("original_ip_detection_extensions") {
            let extension = Extension::of(field);
            let config = extension
                .config
                .filter(|_| extension.is("XffConfig", "xff"));
            let consequence = "the client's address can only come from x-forwarded-for, so the \
                               chain's connections are refused; use that header";
            let config = config.ok_or_else(|| lost(field, Security, consequence))?;
            config.same_all(&["skip_xff_append"]);
            for range in config.list("xff_trusted_cidrs.cidrs") {
                push_new(&mut proxies, address::network(range)?);
            }
            configured = config.number_of("xff_num_trusted_hops").unwrap_or(0);
        }
        // Without `use_remote_address`, Envoy takes the last entry for the client.
        let hops = configured.saturating_add(u64::from(!uses_peer));
        let needs_peer = checks_peer || mentions(manager, &["direct_remote_ip", "source_ip"]);
        if hops == 1
            && proxies.is_empty()
            && !uses_peer
            && needs_peer
            && !mentions(manager, &["remote_ip"])
        {
            manager.differs(
                Behavior,
                "rules check the address of the connection, so x-forwarded-for and \
                 x-forwarded-proto from clients are not trusted",
            );
            return Ok(Self::default());
        }
        if (hops > 0 || !proxies.is_empty()) && checks_peer {
            let consequence = "a Listener that trusts x-forwarded-for cannot check the address of \
                               the connection, so the chain's connections are refused; use a \
                               firewall";
            return Err(lost(manager, Security, consequence));
        }
        if !proxies.is_empty() {
            return Ok(Self { hops: 0, proxies });
        }
        if !uses_peer {
            manager.differs(
                Behavior,
                "without `use_remote_address` Envoy trusts x-forwarded-for, so `trusted_hops` is \
                 set, and Skein also appends to it; remove the setting if clients connect directly",
            );
        }
        Ok(Self { hops, proxies })
    }
}

/// Whether an address range below `field` has one of these names.
fn mentions(field: Field<'_>, names: &[&str]) -> bool {
    let is_range = |name: &&str| field.peek(name).is_some_and(|it| it.has("address_prefix"));
    names.iter().any(is_range)
        || field
            .peek_parts()
            .into_iter()
            .any(|part| mentions(part, names))
}
