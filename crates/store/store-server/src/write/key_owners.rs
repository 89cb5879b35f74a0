//! Estimates how much of the store each client of this server has written, for `doctor`.
//!
//! Keys do not record their authors. So this samples puts in proportion to their size, and a sample
//! counts for as long as its value is the current one. A restart forgets the samples.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use model::is_application_key;
use parking_lot::Mutex;
use store_api::etcdserverpb::TxnResponse;
use store_api::etcdserverpb::response_op::Response as Part;
use store_mvcc::{Caller, Command, Image, Op, Proposal, PutOp, TxnOp};

use crate::request::response::{CommandResponse, WriteOutcome};

/// About how many samples a full store has.
const SAMPLES: u64 = 1024;
/// Outdated samples are dropped after this many new ones.
const PRUNE_INTERVAL: usize = 64;
/// About what the store needs for a key, besides its name and value.
const KEY_OVERHEAD_BYTES: usize = 250;
/// The most clients in a report, and the most addresses of each.
const OWNERS_MAX: usize = 16;
const ADDRESSES_MAX: usize = 3;

/// A user, or else an address, with the size of the keys that it wrote last.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyOwner {
    /// `None` for an anonymous client, which has exactly one address.
    pub user: Option<String>,
    /// A few of its addresses.
    pub addresses: BTreeSet<IpAddr>,
    /// An estimate.
    pub bytes: u64,
}

/// The samples of the writes that this server has received.
#[derive(Debug)]
pub struct KeyOwners {
    /// The bytes that one sample stands for, unless its put is larger.
    stride: u64,
    samples: Mutex<Samples>,
}

#[derive(Debug, Default)]
struct Samples {
    all: Vec<Sample>,
    since_pruning: usize,
}

#[derive(Debug)]
struct Sample {
    key: Box<[u8]>,
    revision: i64,
    user: Option<String>,
    address: Option<IpAddr>,
    bytes: u64,
}

impl Sample {
    fn is_current(&self, image: &Image) -> bool {
        (image.get(&self.key)).is_some_and(|kv| kv.mod_revision == self.revision)
    }
}

impl KeyOwners {
    pub(crate) fn new(quota_bytes: u64) -> Self {
        Self {
            stride: (quota_bytes / SAMPLES).max(1),
            samples: Mutex::default(),
        }
    }

    /// The clients with the most bytes in `image`, largest first.
    pub fn largest(&self, image: &Image) -> Vec<KeyOwner> {
        let samples = self.samples.lock();
        let mut owners = BTreeMap::<_, KeyOwner>::new();
        for sample in samples.all.iter().filter(|it| it.is_current(image)) {
            let anonymous = sample.address.filter(|_| sample.user.is_none());
            let owner = owners.entry((&sample.user, anonymous)).or_default();
            owner.user.clone_from(&sample.user);
            owner.bytes += sample.bytes;
            if owner.addresses.len() < ADDRESSES_MAX {
                owner.addresses.extend(sample.address);
            }
        }
        let mut owners = Vec::from_iter(owners.into_values());
        owners.sort_by_key(|it| Reverse(it.bytes));
        owners.truncate(OWNERS_MAX);
        owners
    }

    /// Samples the puts that `proposal` has applied. Call it within the client's call.
    pub(crate) fn record(
        &self,
        proposal: &Proposal,
        outcome: &WriteOutcome,
        image: impl Fn() -> Image,
    ) {
        let revision = outcome.revision;
        let mut draw = revision.cast_unsigned();
        let mut sample_put = |put: &PutOp| {
            let bytes = (KEY_OVERHEAD_BYTES + put.key.len() + put.value.len()) as u64;
            // Fibonacci hashing spreads consecutive revisions evenly, and needs no shared state.
            draw = draw.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let offset = (u128::from(draw) * u128::from(self.stride)) >> 64;
            if offset < u128::from(bytes) && is_application_key(&put.key) {
                let sample = Sample {
                    key: put.key[..].into(),
                    revision,
                    user: user_of(&proposal.caller).map(str::to_owned),
                    address: rpc::client_address().map(|it| it.ip().to_canonical()),
                    bytes: bytes.max(self.stride),
                };
                self.add(sample, &image);
            }
        };
        match (&proposal.command, &outcome.response) {
            (Command::Put(put), _) => sample_put(put),
            (Command::Txn(txn), CommandResponse::Txn(response)) => {
                for_each_applied_put(txn, response, &mut sample_put);
            }
            _ => {}
        }
    }

    fn add(&self, sample: Sample, image: impl Fn() -> Image) {
        let mut samples = self.samples.lock();
        samples.all.push(sample);
        samples.since_pruning += 1;
        if samples.since_pruning == PRUNE_INTERVAL {
            samples.since_pruning = 0;
            // A follower may not have applied the write yet.
            let image = image();
            (samples.all).retain(|it| it.revision > image.revision() || it.is_current(&image));
        }
    }
}

/// Skips the branches that did not run. Their keys can have been written at the same revision by
/// another client, so their samples would count, once for each attempt.
fn for_each_applied_put(txn: &TxnOp, response: &TxnResponse, visit: &mut impl FnMut(&PutOp)) {
    let branch = if response.succeeded {
        &txn.success
    } else {
        &txn.failure
    };
    for (op, result) in branch.iter().zip(&response.responses) {
        match (op, &result.response) {
            (Op::Put(put), _) => visit(put),
            (Op::Txn(txn), Some(Part::ResponseTxn(response))) => {
                for_each_applied_put(txn, response, visit)
            }
            _ => {}
        }
    }
}

/// The name under which `doctor` reports this caller, unless it reports an address.
pub(super) fn user_of(caller: &Caller) -> Option<&str> {
    match caller {
        Caller::User { name, .. } => Some(name.as_str()),
        Caller::Anonymous | Caller::Internal => None,
    }
}

#[cfg(test)]
mod tests {
    use store_mvcc::{Compare, CompareResult, CompareTarget, DeleteOp, KeyRange, Machine};

    use super::*;

    const QUOTA: u64 = 4 << 20;

    fn write(machine: &mut Machine, owners: &KeyOwners, user: &str, command: Command) {
        let mut proposal = Proposal::new(command);
        let outcome = WriteOutcome::new(machine.apply(&proposal)).unwrap();
        proposal.caller = Caller::User {
            name: user.into(),
            revision: 0,
        };
        owners.record(&proposal, &outcome, || machine.image());
    }

    #[test]
    fn a_client_that_keeps_losing_a_compare_owns_nothing() {
        let (mut machine, owners) = (Machine::new(), KeyOwners::new(QUOTA));
        let create = TxnOp {
            compares: vec![Compare {
                range: KeyRange::key("job"),
                result: CompareResult::Equal,
                target: CompareTarget::Version(0),
            }],
            success: vec![Op::Put(PutOp::new("job", vec![0; 10_000]))],
            failure: Vec::new(),
        };
        let nested = TxnOp {
            success: vec![Op::Txn(Box::new(create.clone()))],
            ..TxnOp::default()
        };
        write(
            &mut machine,
            &owners,
            "winner",
            Command::Txn(nested.clone()),
        );
        for txn in [create, nested].into_iter().cycle().take(200) {
            write(&mut machine, &owners, "loser", Command::Txn(txn));
        }
        let largest = owners.largest(&machine.image());
        let users = Vec::from_iter(largest.iter().map(|it| it.user.as_deref()));
        assert_eq!(users, [Some("winner")]);
        assert_eq!(owners.samples.lock().all.len(), 1);
    }

    #[test]
    fn only_current_values_count_however_small_they_are() {
        let (mut machine, owners) = (Machine::new(), KeyOwners::new(QUOTA));
        for round in 0..5_000 {
            for (user, key, bytes) in [
                ("filler", format!("filler/{round}"), 150),
                ("overwriter", "counter".to_owned(), 2_000),
                ("producer", format!("queue/{round}"), 2_000),
            ] {
                let put = Command::Put(PutOp::new(key, vec![0; bytes]));
                write(&mut machine, &owners, user, put);
            }
            let consume = Command::Delete(DeleteOp::new(KeyRange::prefix("queue/")));
            machine.apply(&Proposal::new(consume));
        }
        let largest = owners.largest(&machine.image());
        assert_eq!(largest[0].user.as_deref(), Some("filler"));
        assert!(
            (1_800_000..2_300_000).contains(&largest[0].bytes),
            "{largest:?}"
        );
        assert!(
            largest[1..].iter().all(|it| it.bytes <= owners.stride),
            "{largest:?}"
        );
        assert!(owners.samples.lock().all.len() < 1_024);
    }
}
