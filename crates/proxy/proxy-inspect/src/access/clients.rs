//! Examples of client addresses, and which ranges count as everyone.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use proxy_config::{Network, NetworkSet};

/// How many added or removed ranges are named, among those that all rules treat alike.
const NAMED_RANGES_MAX: usize = 16;

#[derive(Debug, Clone, Copy)]
pub(super) struct Client {
    pub(super) address: IpAddr,
    /// The narrowest specific range that a rule has for it.
    pub(super) range: Option<Network>,
}

impl Client {
    /// The dummy address of RFC 7600, which no config has a reason to name.
    pub(super) const ANYONE: Self = Self {
        address: IpAddr::V4(Ipv4Addr::new(192, 0, 0, 8)),
        range: None,
    };
}

/// Whether a range is small enough to belong to one organization.
pub(super) fn is_specific(first: IpAddr, prefix_len: u8) -> bool {
    match first {
        IpAddr::V4(_) => prefix_len >= 8,
        IpAddr::V6(ip) => prefix_len >= 16 || ip.is_unique_local() || ip.is_unicast_link_local(),
    }
}

/// A client for each way in which the sets divide the addresses.
pub(super) fn clients(old: &[&NetworkSet], new: &[&NetworkSet]) -> Vec<Client> {
    let ranges = |sets: &[&NetworkSet]| -> BTreeSet<Network> {
        sets.iter().flat_map(|it| it.networks()).copied().collect()
    };
    let (before, after) = (ranges(old), ranges(new));
    let bounds = before
        .union(&after)
        .flat_map(|it| [it.first_address(), address_after(it)]);
    let mut counts = BTreeMap::<_, usize>::new();
    let mut all = Vec::new();
    for address in [Client::ANYONE.address].into_iter().chain(bounds) {
        let found = Vec::from_iter(old.iter().chain(new).map(|it| it.find(address).copied()));
        let range = found
            .iter()
            .flatten()
            .copied()
            .max_by_key(Network::prefix_len);
        let range = range.filter(|it| is_specific(it.first_address(), it.prefix_len()));
        let is_changed = range.is_some_and(|it| before.contains(&it) != after.contains(&it));
        let class = Vec::from_iter(found.iter().map(Option::is_some));
        let count = counts.entry((class, range.is_some())).or_default();
        if *count == 0 || (is_changed && *count < NAMED_RANGES_MAX) {
            *count += 1;
            all.push(Client { address, range });
        }
    }
    all
}

fn address_after(range: &Network) -> IpAddr {
    let bits = u32::from(range.prefix_len());
    match range.first_address() {
        IpAddr::V4(ip) => {
            let last = ip.to_bits() | u32::MAX.unbounded_shr(bits);
            Ipv4Addr::from_bits(last.wrapping_add(1)).into()
        }
        IpAddr::V6(ip) => {
            let last = ip.to_bits() | u128::MAX.unbounded_shr(bits);
            Ipv6Addr::from_bits(last.wrapping_add(1)).into()
        }
    }
}
