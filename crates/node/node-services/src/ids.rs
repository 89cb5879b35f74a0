//! The ids of instances and of the lease that a node's registrations share.
//!
//! Both follow from the node's name. So they survive a restart while the store is down, and a
//! server can derive them from the caller's identity, which confines a node to its own keys.

use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use model::NodeName;
use proxy_config::Address;
use proxy_config::compiled::{ResourceName, workload_ip};
use sha2::{Digest as _, Sha256};

/// How much of the node's name an id starts with, so that it fits into a DNS label.
const NAME_BYTES_MAX: usize = 30;
/// How many workloads with the same description have distinct addresses.
pub(crate) const SLOTS: u64 = 1024;

/// The id of the instance that listens at `address` on `node`.
pub(crate) fn instance_id(node: &NodeName, address: &Address) -> Arc<str> {
    let letters = node.as_str().chars().filter(char::is_ascii_alphanumeric);
    let name: String = letters.take(NAME_BYTES_MAX).collect();
    // Too long for a node to find an address whose id is that of another node's instance.
    let hash = hash(&format!("instance {node} {address}")) >> 32;
    let id = format!("{}-{hash:024x}", name.to_ascii_lowercase());
    id.trim_start_matches('-').into()
}

/// The address that stands for a workload. Its holder chooses `description`, and so must not be
/// able to choose the address of another user's or service's workload.
pub(crate) fn slot_address(
    service: &ResourceName,
    uid: u32,
    description: &str,
    slot: u64,
) -> IpAddr {
    let bits = hash(&format!("slot {service} {uid} {description}")) >> 64;
    workload_ip(u64::try_from(bits).expect("64 bits") / SLOTS * SLOTS + slot)
}

/// The slot in a result of [`slot_address`].
pub(crate) fn slot_in(address: Ipv6Addr) -> u64 {
    u64::from(address.segments()[7]) % SLOTS
}

/// A positive lease id.
pub(crate) fn lease_id(node: &NodeName) -> i64 {
    let bits = hash(&format!("lease {node}")) >> 65;
    i64::try_from(bits).expect("63 bits").max(1)
}

fn hash(text: &str) -> u128 {
    let digest = Sha256::digest(text);
    u128::from_be_bytes(*digest.first_chunk().expect("a digest has 32 bytes"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proxy_config::compiled::is_dns_label;

    use super::*;

    #[test]
    fn ids_are_dns_labels_that_differ_by_node_and_address() {
        let long = "n".repeat(60);
        let mut ids = BTreeSet::new();
        for node in ["n1", "n-1", "web-1.example.com", &long] {
            for address in ["127.0.0.1:80", "127.0.0.1:81", "unix:/run/a.sock"] {
                let id = instance_id(&node.parse().unwrap(), &address.parse().unwrap());
                assert!(is_dns_label(&id), "{id}");
                assert!(ids.insert(id));
            }
        }
    }
}
