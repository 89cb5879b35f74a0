//! Assigns each service, and each instance name that is looked up, a loopback address.
//!
//! Applications cache DNS results, so an address must never move. It is a hash of the service's
//! name, which also makes it the same on most nodes, or the next free one after that. The result of
//! a collision depends on which service came first, so the assignments are saved.
//! Which addresses are open is saved too, because callers keep dialling them after a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use model::ServiceRange;
use proxy_config::compiled::ResourceName;
use sha1::{Digest as _, Sha1};

use super::callee::Callee;

/// Ends the line of an address that is open.
const OPEN_MARK: &str = " open";
/// Any name can be looked up, so a service keeps the addresses of only this many that none of its
/// instances has. The one that has been absent longest gives way.
const ABSENT_NAMES_MAX: usize = 64;

/// The address of each callee. No two are equal.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ServiceAddresses {
    range: ServiceRange,
    by_name: BTreeMap<Callee, Ipv4Addr>,
    by_address: BTreeMap<Ipv4Addr, Callee>,
    /// The instance names, ending with those that were last added or seen running.
    instances: Vec<Callee>,
    open: BTreeSet<Callee>,
}

impl ServiceAddresses {
    /// Reads the result of [`Self::to_text`]. Lines that are damaged or belong to another range are
    /// skipped, so their services get an address by hash.
    pub(crate) fn from_text(range: ServiceRange, text: &str) -> Self {
        let mut addresses = Self {
            range,
            ..Self::default()
        };
        for line in text.lines() {
            let marked = line.strip_suffix(OPEN_MARK);
            let Some((name, address)) = parse_line(marked.unwrap_or(line)) else {
                continue;
            };
            if range.assignable().contains(&address.to_bits())
                && !addresses.by_name.contains_key(&name)
                && !addresses.by_address.contains_key(&address)
            {
                addresses.open.extend(marked.map(|_| name.clone()));
                addresses.insert(name, address);
            }
        }
        addresses
    }

    /// One line for each callee: `ADDRESS NAMESPACE/NAME[/INSTANCE]`, and `open` if it is.
    pub(crate) fn to_text(&self) -> String {
        let line = |name: &Callee| {
            let mark = if self.open.contains(name) {
                OPEN_MARK
            } else {
                ""
            };
            Some(format!("{} {}{mark}\n", self.get(name)?, key(name)))
        };
        let services = self.by_name.keys().filter(|it| it.instance.is_none());
        services.chain(&self.instances).filter_map(line).collect()
    }

    /// The callee's address, if it has one.
    pub(crate) fn get(&self, callee: &Callee) -> Option<Ipv4Addr> {
        self.by_name.get(callee).copied()
    }

    /// The callee that has this address.
    pub(crate) fn callee_at(&self, address: Ipv4Addr) -> Option<&Callee> {
        self.by_address.get(&address)
    }

    /// The callees whose addresses are bound, and which callers may know.
    pub(crate) fn open(&self) -> &BTreeSet<Callee> {
        &self.open
    }

    pub(crate) fn set_open(&mut self, open: BTreeSet<Callee>) {
        self.open = open;
    }

    /// Frees the addresses of all services but these, and gives an address to those that have none.
    pub(crate) fn assign(&mut self, services: &BTreeSet<&ResourceName>) {
        self.retain(|it| services.contains(&it.service));
        for &name in services {
            self.add(name.clone().into());
        }
    }

    /// Gives an address to an instance name, unless such names already take half of the range.
    /// `running` are the names that the service's instances have.
    pub(crate) fn assign_instance(&mut self, callee: &Callee, running: &BTreeSet<String>) {
        if self.by_name.contains_key(callee) {
            return;
        }
        let is_sibling = |it: &Callee| it.service == callee.service;
        let is_running = |it: &Callee| {
            is_sibling(it)
                && it
                    .instance
                    .as_deref()
                    .is_some_and(|it| running.contains(it))
        };
        self.instances.sort_by_key(is_running);
        let capacity = self.range.assignable().len() / 2;
        let absent = self.instances.iter();
        let absent: Vec<_> = absent
            .filter(|it| is_sibling(it) && !is_running(it))
            .collect();
        if (absent.len() >= ABSENT_NAMES_MAX || self.instances.len() >= capacity)
            && let Some(oldest) = absent.first().copied().cloned()
        {
            self.retain(|it| *it != oldest);
        }
        if self.instances.len() < capacity {
            self.add(callee.clone());
        }
    }

    fn retain(&mut self, keep: impl Fn(&Callee) -> bool) {
        for (name, address) in self.by_name.extract_if(.., |name, _| !keep(name)) {
            self.by_address.remove(&address);
            self.open.remove(&name);
        }
        self.instances.retain(keep);
    }

    fn add(&mut self, name: Callee) {
        if !self.by_name.contains_key(&name)
            && let Some(address) = self.free_address(&name)
        {
            self.insert(name, address);
        }
    }

    fn insert(&mut self, name: Callee, address: Ipv4Addr) {
        if name.instance.is_some() {
            self.instances.push(name.clone());
        }
        self.by_address.insert(address, name.clone());
        self.by_name.insert(name, address);
    }

    fn free_address(&self, name: &Callee) -> Option<Ipv4Addr> {
        let all = self.range.assignable();
        let digest = Sha1::digest(key(name));
        let hash = u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]);
        let preferred = all.start + hash % (all.end - all.start);
        let candidates = (preferred..all.end).chain(all.start..preferred);
        (candidates.map(Ipv4Addr::from_bits)).find(|it| !self.by_address.contains_key(it))
    }
}

fn key(callee: &Callee) -> String {
    let ResourceName { namespace, name } = &callee.service;
    match &callee.instance {
        None => format!("{namespace}/{name}"),
        Some(instance) => format!("{namespace}/{name}/{instance}"),
    }
}

fn parse_line(line: &str) -> Option<(Callee, Ipv4Addr)> {
    let (address, key) = line.split_once(' ')?;
    let mut labels = key.splitn(3, '/');
    let name = Callee::of_labels(labels.next()?, labels.next()?, labels.next())?;
    Some((name, address.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    fn range() -> ServiceRange {
        "127.255.255.0/24".parse().unwrap()
    }

    fn name(number: u32) -> ResourceName {
        ResourceName {
            namespace: "shop".into(),
            name: format!("s{number}").into(),
        }
    }

    #[test]
    fn addresses_are_distinct_and_survive_changes_and_restarts() {
        let names: Vec<_> = (0..300).map(name).collect();
        let mut rng = SmallRng::seed_from_u64(1);
        let mut before = ServiceAddresses::from_text(range(), "");
        for _ in 0..30 {
            let share = rng.random_range(0.5..1.0);
            let services = names.iter().filter(|_| rng.random_bool(share)).collect();
            let mut after = ServiceAddresses::from_text(range(), &before.to_text());
            assert_eq!(after, before);
            after.assign(&services);
            let services = Vec::from_iter(services.into_iter().cloned().map(Callee::from));
            for service in services.iter().filter(|it| before.get(it).is_some()) {
                assert_eq!(after.get(service), before.get(service));
            }
            let distinct: BTreeSet<_> = services.iter().filter_map(|it| after.get(it)).collect();
            assert_eq!(distinct.len(), services.len().min(253));
            assert!(distinct.iter().all(|it| (2..255).contains(&it.octets()[3])));
            before = after;
        }
    }

    #[test]
    fn looking_up_many_names_takes_no_address_from_an_instance_or_a_service() {
        let instance = |service, label: &str| Callee {
            service: name(service),
            instance: Some(label.into()),
        };
        let (kept, running) = (instance(1, "kept"), ["kept".to_owned()].into());
        let mut addresses = ServiceAddresses::from_text(range(), "");
        addresses.assign_instance(&kept, &running);
        let address = addresses.get(&kept).unwrap();
        for (service, total) in [(1, 1 + ABSENT_NAMES_MAX), (2, 253 / 2)] {
            for number in 0..200 {
                let absent = instance(service, &format!("n{number}"));
                addresses.assign_instance(&absent, &running);
                assert!(addresses.get(&absent).is_some());
            }
            assert_eq!(addresses.by_address.len(), total);
        }
        assert_eq!(addresses.callee_at(address), Some(&kept));
        let restored = ServiceAddresses::from_text(range(), &addresses.to_text());
        assert_eq!(restored, addresses);
        addresses.assign(&[&name(3)].into());
        assert_eq!(addresses.to_text().lines().count(), 1);
    }

    #[test]
    fn skips_damaged_lines() {
        let text = "127.255.255.9 shop/s1\n127.255.255.9 shop/s2\n127.255.255.8 shop/s1\n\
                    127.255.255.1 shop/s3\n10.0.0.9 shop/s4\n127.255.255.7\nx shop/s5";
        let addresses = ServiceAddresses::from_text(range(), text);
        assert_eq!(addresses.to_text(), "127.255.255.9 shop/s1\n");
    }
}
