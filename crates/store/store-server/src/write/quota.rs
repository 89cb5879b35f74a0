//! The storage quota.
//!
//! The leader checks it before proposing, because apply must not depend on one node's settings.
//! Writes that do not grow the store are always accepted, and the quota lifts as soon as space is
//! free, so there is no alarm to disarm. The store can exceed the quota by the writes that are in
//! flight together.
//!
//! Config, users, registrations and their leases have reserves in a full store, so that applications
//! can stop neither a config change nor a deploy. The key history causes no refusal, because
//! `key_retention` shrinks it.

use std::time::Duration;

use model::reason::Reason;
use model::{CONFIG_PREFIX, ENDPOINT_PREFIX, MODULE_PREFIX, is_application_key};
use parking_lot::Mutex;
use rpc::greedy::{self, Resource};
use store_api::errors;
use store_api::verdict::{Proposed, with_reason};
use store_mvcc::{Access, Caller, Command, Image, KeyRange, Permission, Proposal};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;

use crate::alarms;
use crate::write::key_owners::user_of;

/// The names of the services' etcd users start with this.
pub const SERVICE_USER_PREFIX: &str = "skein-service/";

/// Services cannot write once this much of the quota is used, without the history. The rest is left
/// for config, certificates and instances.
const SERVICES_PERCENT_MAX: u64 = 75;

/// In a full store, config and users can grow to this much of the quota.
const CONFIG_PERCENT_MAX: u64 = 25;

/// In a full store, registrations can grow to this much of the quota.
const REGISTRATIONS_PERCENT_MAX: u64 = 10;

/// In a full store, this many new leases for each [`LeaseId`] may be waiting for their first key.
const EMPTY_LEASES_MAX: usize = 256;

/// An admitted lease that does not exist after this long has been refused, or has ended.
const GRANT_TIME: Duration = Duration::from_secs(2);

/// Which side chooses the id of a lease. Nodes and `skein register` choose their own, and etcd's
/// clients rarely do. Each has a reserve, so an application that leaks leases blocks no deploy even
/// if it may write registrations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaseId {
    ByClient,
    ByServer,
}

impl LeaseId {
    /// `command` must not have been stamped yet.
    pub(crate) fn of(command: &Command) -> Self {
        match command {
            Command::Grant(op) if op.id != 0 => Self::ByClient,
            _ => Self::ByServer,
        }
    }
}

/// A lease that this leader has admitted to a full store.
#[derive(Debug)]
struct EmptyLease {
    id: i64,
    chosen: LeaseId,
    admitted: Instant,
}

/// The size without any history: keys, leases and users. No compaction can bring the store below it.
pub fn current_bytes(image: &Image) -> u64 {
    image.resident_bytes() - image.history_bytes() - image.key_history_bytes()
}

/// Reports to `doctor` if `status` refuses an application's key for lack of space. Call
/// it on the server that has received the call, which knows the client's address.
pub(crate) fn record_refusal(proposal: &Proposal, status: &Status) {
    if status.message().starts_with(errors::no_space().message())
        && proposal.command.any_put(|put| is_application_key(&put.key))
    {
        let address = rpc::client_address().map(|it| it.ip());
        greedy::record(Resource::Quota, user_of(&proposal.caller), address);
    }
}

/// A limit on the bytes of live key-values and history together.
#[derive(Debug)]
pub(crate) struct Quota {
    bytes: u64,
    images: watch::Receiver<Image>,
    empty_leases: Mutex<Vec<EmptyLease>>,
}

impl Quota {
    pub(crate) fn new(bytes: u64, images: watch::Receiver<Image>) -> Self {
        Self {
            bytes,
            images,
            empty_leases: Mutex::default(),
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether the quota is exhausted, which etcd's API reports as the `NOSPACE` alarm.
    pub(crate) fn is_full(&self) -> bool {
        self.is_full_with(&self.images.borrow())
    }

    /// Checks that `command` fits the quota.
    ///
    /// # Errors
    /// etcd's "database space exceeded".
    pub(crate) fn check(&self, command: &Command) -> Result<(), Status> {
        let full = {
            let image = self.images.borrow();
            self.is_full_with(&image).then(|| image.clone())
        };
        match full {
            Some(image)
                if image.could_grow(command)
                    && !alarms::is_change(command)
                    && !self.fits_reserve(&image, command) =>
            {
                Err(Proposed::No.mark(errors::no_space()))
            }
            _ => Ok(()),
        }
    }

    /// Like [`Self::check`] for a command that needs no admission, and may grant a lease. Nothing
    /// states what a lease is for, so any caller that may write a registration can use the reserve.
    ///
    /// # Errors
    /// etcd's "database space exceeded".
    pub(crate) fn check_direct(
        &self,
        caller: &Caller,
        command: &Command,
        chosen: LeaseId,
    ) -> Result<(), Status> {
        self.check(command).or_else(|refusal| match command {
            Command::Grant(op) if self.reserve_lease(caller, op.id, chosen) => Ok(()),
            _ => Err(refusal),
        })
    }

    fn reserve_lease(&self, caller: &Caller, id: i64, chosen: LeaseId) -> bool {
        let image = self.images.borrow().clone();
        if !may_register(&image, caller) {
            return false;
        }
        let mut leases = self.empty_leases.lock();
        leases.retain(|it| match image.lease(it.id) {
            Some(_) => image.lease_keys(it.id).next().is_none(),
            None => it.admitted.elapsed() < GRANT_TIME,
        });
        let has_space = leases.iter().filter(|it| it.chosen == chosen).count() < EMPTY_LEASES_MAX;
        if has_space {
            let admitted = Instant::now();
            leases.push(EmptyLease {
                id,
                chosen,
                admitted,
            });
        }
        has_space
    }

    /// Checks the lower limit for services. It refuses even a put that does not grow the store,
    /// because concurrent transactions can each offset a new key against the same shrunken value.
    ///
    /// # Errors
    /// etcd's "database space exceeded", followed by the limit.
    pub(crate) fn check_service(&self, caller: &Caller, command: &Command) -> Result<(), Status> {
        let is_service =
            matches!(caller, Caller::User { name, .. } if name.starts_with(SERVICE_USER_PREFIX));
        if !is_service || !alarms::adds_data(command) {
            return Ok(());
        }
        if current_bytes(&self.images.borrow()) < self.bytes / 100 * SERVICES_PERCENT_MAX {
            return Ok(());
        }
        let status = Status::resource_exhausted(format!(
            "{}: services cannot write while {SERVICES_PERCENT_MAX}% of the quota is used; delete \
             keys, or raise --quota on every server",
            errors::no_space().message()
        ));
        Err(Proposed::No.mark(with_reason(Reason::QuotaReserved, status)))
    }

    fn is_full_with(&self, image: &Image) -> bool {
        // The events of the newest revision cannot be compacted before another write, and the
        // tombstones of one large delete can fill the quota.
        if image.compact_revision() == image.revision() {
            return current_bytes(image) >= self.bytes;
        }
        image.resident_bytes() - image.key_history_bytes() >= self.bytes
    }

    fn fits_reserve(&self, image: &Image, command: &Command) -> bool {
        let fits = |prefixes: &[&'static str], other_bytes: u64, percent: u64| {
            let is_inside = |key: &[u8]| prefixes.iter().any(|it| key.starts_with(it.as_bytes()));
            let bytes_below = |prefix: &&'static str| {
                image
                    .live(&KeyRange::prefix(*prefix))
                    .map(|kv| kv.resident_bytes())
                    .sum::<u64>()
            };
            !command.any_put(|put| !is_inside(&put.key))
                && prefixes.iter().map(bytes_below).sum::<u64>() + other_bytes
                    < self.bytes / 100 * percent
        };
        let fits_config = || {
            let users = image.auth().resident_bytes();
            fits(&[CONFIG_PREFIX, MODULE_PREFIX], users, CONFIG_PERCENT_MAX)
        };
        match command {
            Command::Auth(_) => fits_config(),
            Command::Put(_) | Command::Txn(_) => {
                fits_config() || fits(&[ENDPOINT_PREFIX], 0, REGISTRATIONS_PERCENT_MAX)
            }
            _ => false,
        }
    }
}

/// Whether `caller` may write any key below [`ENDPOINT_PREFIX`].
fn may_register(image: &Image, caller: &Caller) -> bool {
    let auth = image.auth();
    let user = match caller {
        Caller::User { name, .. } => auth.user(name),
        Caller::Anonymous | Caller::Internal => None,
    };
    let covers = |it: &Permission| {
        it.access != Access::Read && it.range.intersects_prefix(ENDPOINT_PREFIX.as_bytes())
    };
    let mut roles = (user.iter().flat_map(|it| &it.roles)).filter_map(|name| auth.role(name));
    auth.check_root(caller).is_ok() || roles.any(|role| role.permissions().iter().any(covers))
}

#[cfg(test)]
mod tests {
    use store_mvcc::{DeleteOp, GrantOp, KeyRange, Machine, PutOp};

    use super::*;

    #[test]
    fn a_full_store_accepts_writes_that_free_space_and_then_recovers() {
        let mut machine = Machine::new();
        let images = watch::Sender::new(machine.image());
        let quota = Quota::new(10_000, images.subscribe());
        let mut run = |command: &Command| {
            quota.check(command)?;
            let outcome = machine.apply(&Proposal::new(command.clone()));
            images.send_replace(machine.image());
            assert!(outcome.result.is_ok());
            Ok::<_, Status>(())
        };
        let put = |key: &'static str, bytes| Command::Put(PutOp::new(key, vec![0; bytes]));
        run(&put("a", 8_000)).unwrap();
        run(&put("b", 8_000)).unwrap();
        assert!(quota.is_full());
        let refused = run(&put("c", 1)).unwrap_err();
        assert_eq!(refused.code(), tonic::Code::ResourceExhausted);
        assert_eq!(
            refused.message(),
            "etcdserver: mvcc: database space exceeded"
        );
        assert_eq!(Proposed::of(&refused), Some(Proposed::No));

        run(&put("a", 7_000)).unwrap();
        run(&Command::Delete(DeleteOp::new(KeyRange::key("b")))).unwrap();
        assert!(quota.is_full(), "the history still holds it");
        run(&Command::Compact { revision: 5 }).unwrap();
        assert!(!quota.is_full());
        run(&put("c", 1)).unwrap();
    }

    /// A store that one application's key fills.
    struct FullStore {
        machine: Machine,
        images: watch::Sender<Image>,
        quota: Quota,
    }

    impl FullStore {
        fn new() -> Self {
            let mut machine = Machine::new();
            let filling = PutOp::new("app", vec![0; 1_000_000]);
            machine.apply(&Proposal::new(Command::Put(filling)));
            let images = watch::Sender::new(machine.image());
            let quota = Quota::new(1_000_000, images.subscribe());
            Self {
                machine,
                images,
                quota,
            }
        }

        fn accepts(&mut self, command: Command, chosen: LeaseId) -> bool {
            let checked = (self.quota).check_direct(&Caller::Anonymous, &command, chosen);
            if checked.is_ok() {
                let mut proposal = Proposal::new(command);
                proposal.config_guard = Some(self.machine.image().config_revision());
                self.machine.apply(&proposal).result.unwrap();
                self.images.send_replace(self.machine.image());
            }
            checked.is_ok()
        }

        fn grants(&mut self, id: i64, chosen: LeaseId) -> bool {
            let (ttl, age_ms) = (10, 0);
            self.accepts(Command::Grant(GrantOp { id, ttl, age_ms }), chosen)
        }

        fn puts(&mut self, key: String, bytes: usize, lease: i64) -> bool {
            let put = PutOp::new(key, vec![0; bytes]);
            self.accepts(Command::Put(PutOp { lease, ..put }), LeaseId::ByServer)
        }
    }

    #[test]
    fn registrations_and_config_cannot_take_each_others_reserve() {
        for [(first, count), (second, _)] in [
            [(ENDPOINT_PREFIX, 10), (CONFIG_PREFIX, 25)],
            [(CONFIG_PREFIX, 25), (ENDPOINT_PREFIX, 10)],
        ] {
            let mut store = FullStore::new();
            let accepted = (0..99).filter(|n| store.puts(format!("{first}{n}"), 10_000, 0));
            assert_eq!(accepted.count(), count);
            assert!(store.puts(format!("{second}a"), 1, 0));
            assert!(!store.puts("other".to_owned(), 1, 0));
        }
    }

    #[test]
    fn only_leases_without_a_key_use_up_their_reserve() {
        let mut store = FullStore::new();
        let leaked = (1..999).filter(|id| store.grants(*id, LeaseId::ByServer));
        assert_eq!(leaked.count(), EMPTY_LEASES_MAX);
        for id in 1_000..1_300 {
            assert!(store.grants(id, LeaseId::ByClient));
            assert!(store.puts(format!("{ENDPOINT_PREFIX}{id}"), 1, id));
        }
    }
}
