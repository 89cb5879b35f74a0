//! Stores leases in the backend, as pages of changes.
//!
//! Thousands of keep-alives per second must not cause thousands of backend writes, so all lease
//! changes between two writes form one page, and later pages override earlier ones. When the pages
//! grow to several times the number of leases, they are rewritten. Pages are written in the same
//! batch as the applied position, so they always match it.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use store_api::skeinpb as pb;
use store_mvcc::{Image, Lease};

use crate::convert::leases::{LEASES_PER_PAGE, leases_from_pb, leases_to_pb};

/// The first byte of a page's key. MVCC keys start with a positive revision, so their first byte is
/// below 0x80.
const PAGE_PREFIX: u8 = 0xff;

/// Pages are rewritten when they hold more than `GROWTH` entries per lease, plus `GROWTH_FREE`.
const GROWTH: usize = 3;
const GROWTH_FREE: usize = LEASES_PER_PAGE;

/// The pages in the backend, including queued writes.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct LeasePages {
    first: u64,
    /// One after the last.
    next: u64,
    /// The total number of entries in the pages. A lease can appear several times.
    entries: usize,
}

/// The backend changes that update the pages.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct PageChanges {
    pub(crate) puts: Vec<(Bytes, Bytes)>,
    pub(crate) deletes: Vec<Bytes>,
}

impl LeasePages {
    /// Whether `key` is the key of a page.
    pub(crate) fn is_page(key: &[u8]) -> bool {
        key.first() == Some(&PAGE_PREFIX)
    }

    /// The page changes from one image's leases to a later image's.
    pub(crate) fn update(&mut self, from: &Image, to: &Image) -> PageChanges {
        let delta = to.leases_since(from);
        let entries = delta.renewed.len() + delta.removed.len();
        if entries == 0 {
            return PageChanges::default();
        }
        if self.entries + entries > GROWTH * to.lease_count() + GROWTH_FREE {
            return self.rewrite(to);
        }
        PageChanges {
            puts: vec![self.page(&delta.renewed, &delta.removed)],
            deletes: Vec::new(),
        }
    }

    /// Replaces all pages with the leases of `image`.
    pub(crate) fn rewrite(&mut self, image: &Image) -> PageChanges {
        let deletes = (self.first..self.next).map(key).collect();
        (self.first, self.entries) = (self.next, 0);
        let leases: Vec<Lease> = image.leases().copied().collect();
        let pages = leases.chunks(LEASES_PER_PAGE);
        PageChanges {
            puts: pages.map(|some| self.page(some, &[])).collect(),
            deletes,
        }
    }

    fn page(&mut self, leases: &[Lease], ended: &[i64]) -> (Bytes, Bytes) {
        let key = key(self.next);
        self.next += 1;
        self.entries += leases.len() + ended.len();
        (key, leases_to_pb(leases, ended).encode_to_vec().into())
    }
}

fn key(number: u64) -> Bytes {
    [&[PAGE_PREFIX][..], &number.to_be_bytes()].concat().into()
}

/// Reads pages back, in key order.
#[derive(Debug, Default)]
pub(crate) struct PageReader {
    pages: LeasePages,
    leases: BTreeMap<i64, Lease>,
}

impl PageReader {
    /// Applies the next page.
    pub(crate) fn push(&mut self, key: &[u8], value: Bytes) -> Result<(), String> {
        let number = key.get(1..).and_then(|number| number.try_into().ok());
        let number = number.map(u64::from_be_bytes);
        let is_first = self.pages == LeasePages::default();
        let number = number.filter(|number| is_first || *number == self.pages.next);
        let number = number.ok_or("a lease page is missing")?;
        let page = pb::LeasePage::decode(value).map_err(|error| error.to_string())?;
        let leases = leases_from_pb(&page).map_err(|error| error.to_string())?;
        if is_first {
            self.pages.first = number;
        }
        self.pages.next = number + 1;
        self.pages.entries += leases.len() + page.ended.len();
        for id in &page.ended {
            self.leases.remove(id);
        }
        let leases = leases.into_iter().map(|lease| (lease.id, lease));
        self.leases.extend(leases);
        Ok(())
    }

    /// Returns the leases, and the pages that they were read from.
    pub(crate) fn finish(self) -> (impl Iterator<Item = Lease>, LeasePages) {
        (self.leases.into_values(), self.pages)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use store_mvcc::{Command, GrantOp, KeepAliveOp, Machine, Proposal, TickOp};

    use super::*;

    /// The backend's contents.
    type Disk = BTreeMap<Bytes, Bytes>;

    fn write(disk: &mut Disk, changes: PageChanges) {
        for key in changes.deletes {
            disk.remove(&key).expect("a deleted page exists");
        }
        for (key, value) in changes.puts {
            assert!(
                disk.insert(key, value).is_none(),
                "no page is written twice"
            );
        }
    }

    fn read(disk: &Disk) -> Result<(Vec<Lease>, LeasePages), String> {
        let mut reader = PageReader::default();
        for (key, value) in disk {
            assert!(LeasePages::is_page(key));
            reader.push(key, value.clone())?;
        }
        let (leases, pages) = reader.finish();
        let mut leases: Vec<Lease> = leases.collect();
        leases.sort();
        Ok((leases, pages))
    }

    fn apply(machine: &mut Machine, command: Command) {
        machine.apply(&Proposal::new(command)).result.unwrap();
    }

    fn grant(machine: &mut Machine, id: i64) {
        let (ttl, age_ms) = (3_600, 0);
        apply(machine, Command::Grant(GrantOp { id, ttl, age_ms }));
    }

    fn tick(machine: &mut Machine) {
        let from_ms = machine.image().meta().lease_clock_ms;
        let (advance_ms, term) = (1_000, 1);
        let op = TickOp {
            from_ms,
            advance_ms,
            term,
        };
        apply(machine, Command::Tick(op));
    }

    #[test]
    fn pages_match_the_leases_at_every_step_and_stay_bounded() {
        let mut machine = Machine::new();
        for id in 1..=1_000 {
            grant(&mut machine, id);
        }
        let (mut disk, mut pages) = (Disk::new(), LeasePages::default());
        let mut written = machine.image();
        write(&mut disk, pages.rewrite(&written));
        for step in 0..200_i64 {
            tick(&mut machine);
            let ids = (0..100).map(|n| (step * 37 + n * 7) % 1_000 + 1).collect();
            apply(
                &mut machine,
                Command::KeepAlive(KeepAliveOp { ids, age_ms: 0 }),
            );
            if let Some(lease) = machine.image().leases().nth(5).map(|lease| lease.id) {
                apply(&mut machine, Command::Revoke { lease });
                if step % 3 == 0 {
                    grant(&mut machine, lease);
                }
            }
            let image = machine.image();
            write(&mut disk, pages.update(&written, &image));
            let (leases, found) = read(&disk).unwrap();
            assert!(leases.iter().eq(image.leases()), "step {step}");
            assert_eq!(found, pages, "a restart continues with the same pages");
            let total: usize = disk.values().map(Bytes::len).sum();
            assert!(total < 40 * (3 * 1_000 + 4_096), "{total} bytes");
            written = image;
        }
        assert!(pages.first > 0, "the pages were rewritten");
    }

    #[test]
    fn nothing_is_written_when_no_lease_changed() {
        let mut machine = Machine::new();
        grant(&mut machine, 1);
        let before = machine.image();
        tick(&mut machine);
        let mut pages = LeasePages::default();
        let changes = pages.update(&before, &machine.image());
        assert_eq!(changes, PageChanges::default());
    }

    #[test]
    fn detects_a_missing_or_corrupt_page() {
        let mut machine = Machine::new();
        let (mut disk, mut pages) = (Disk::new(), LeasePages::default());
        for id in 1..=3 {
            let before = machine.image();
            grant(&mut machine, id);
            write(&mut disk, pages.update(&before, &machine.image()));
        }
        assert_eq!(disk.len(), 3);
        let mut holed = disk.clone();
        holed.remove(&key(1));
        assert!(read(&holed).is_err());
        let mut damaged = disk.clone();
        damaged.insert(key(2), Bytes::from_static(&[9, 1]));
        assert!(read(&damaged).is_err());
        disk.insert(Bytes::from_static(&[PAGE_PREFIX, 1]), Bytes::new());
        assert!(read(&disk).is_err());
    }
}
