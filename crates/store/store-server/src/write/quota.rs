//! The storage quota.
//!
//! The leader checks it before proposing, because apply must not depend on one node's settings.
//! Writes that do not grow the store are always accepted, and the quota lifts as soon as space is
//! free, so there is no alarm to disarm. The store can exceed the quota by the writes that are in
//! flight together.
//!
//! Config and users can grow in a full store, so that applications cannot freeze the mesh. The key
//! history causes no refusal, because `key_retention` shrinks it.

use model::{CONFIG_PREFIX, MODULE_PREFIX};
use store_api::errors;
use store_api::verdict::Proposed;
use store_mvcc::{Caller, Command, Image, KeyRange};
use tokio::sync::watch;
use tonic::Status;

use crate::alarms;

/// The names of the services' etcd users start with this.
pub const SERVICE_USER_PREFIX: &str = "skein-service/";

/// Services cannot write once this much of the quota is used, without the history. The rest is left
/// for config, certificates and instances.
const SERVICES_PERCENT_MAX: u64 = 75;

/// In a full store, config and users can grow to this much of the quota.
const CONFIG_PERCENT_MAX: u64 = 25;

/// The size without any history.
pub(crate) fn current_bytes(image: &Image) -> u64 {
    image.resident_bytes() - image.history_bytes() - image.key_history_bytes()
}

/// A limit on the bytes of live key-values and history together.
#[derive(Debug, Clone)]
pub(crate) struct Quota {
    bytes: u64,
    images: watch::Receiver<Image>,
}

impl Quota {
    pub(crate) fn new(bytes: u64, images: watch::Receiver<Image>) -> Self {
        Self { bytes, images }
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
        Err(Proposed::No.mark(Status::resource_exhausted(format!(
            "{}: services cannot write while {SERVICES_PERCENT_MAX}% of the quota is used; delete \
             keys, or raise --quota on every server",
            errors::no_space().message()
        ))))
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
        let prefixes = [CONFIG_PREFIX, MODULE_PREFIX];
        let is_config = |key: &[u8]| prefixes.iter().any(|it| key.starts_with(it.as_bytes()));
        let bytes_below = |prefix| {
            image
                .live(&KeyRange::prefix(prefix))
                .map(|kv| kv.resident_bytes())
                .sum::<u64>()
        };
        matches!(
            command,
            Command::Put(_) | Command::Txn(_) | Command::Auth(_)
        ) && !command.any_put(|put| !is_config(&put.key))
            && prefixes.into_iter().map(bytes_below).sum::<u64>() + image.auth().resident_bytes()
                < self.bytes / 100 * CONFIG_PERCENT_MAX
    }
}

#[cfg(test)]
mod tests {
    use store_mvcc::{DeleteOp, KeyRange, Machine, Proposal, PutOp};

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
}
