//! Applies lease commands: grant, keep-alive, revoke and tick.
//!
//! The lease clock advances only through the log. Without committed ticks it is paused, so no lease
//! expires while there is no leader, and a new leader continues from the log. A tick names the
//! reading that it starts from, so no time is counted twice. The elapsed time comes from the
//! commands, never from a system clock, and is capped here.

use bytes::Bytes;

use crate::command::response::{GrantResult, KeepAliveResult, TickResult};
use crate::command::{GrantOp, KeepAliveOp, TickOp};
use crate::error::CommandError;
use crate::image::Image;
use crate::image::edit::Edit;
use crate::lease::Lease;

/// The most that one command can advance or run ahead of the lease clock, in milliseconds. Any
/// excess, for example after the leader was paused, is dropped, so leases expire late but never
/// early.
pub const LEASE_STEP_MAX_MS: u64 = 1_000;

/// The maximum number of leases that one tick expires. The rest wait for the next tick, so that a
/// tick does not delay the writes behind it for long.
pub const TICK_LEASES_MAX: usize = 1_000;
/// A tick expires no further lease once it has deleted this many keys.
const TICK_KEYS: usize = 10_000;

impl Image {
    pub(crate) fn grant(&mut self, op: &GrantOp) -> Result<GrantResult, CommandError> {
        op.validate()?;
        if op.id == 0 {
            return Err(CommandError::LeaseNotFound);
        }
        if self.lease(op.id).is_some() {
            return Err(CommandError::LeaseExists);
        }
        let lease = Lease {
            expires_at_ms: 0,
            id: op.id,
            ttl: op.ttl,
        };
        self.leases.set(lease.renewed_at(self.lease_now(op.age_ms)));
        Ok(GrantResult {
            id: op.id,
            ttl: op.ttl,
        })
    }

    pub(crate) fn keep_alive(&mut self, op: &KeepAliveOp) -> KeepAliveResult {
        let now = self.lease_now(op.age_ms);
        let renew = |id: &i64| self.leases.renew(*id, now).unwrap_or(0);
        KeepAliveResult {
            ttls: op.ids.iter().map(renew).collect(),
        }
    }

    pub(crate) fn revoke(&mut self, id: i64) -> Result<(), CommandError> {
        if self.lease(id).is_none() {
            return Err(CommandError::LeaseNotFound);
        }
        self.remove_lease(id);
        Ok(())
    }

    pub(crate) fn tick(&mut self, op: TickOp) -> TickResult {
        let clock_ms = &mut self.meta.lease_clock_ms;
        let moved = *clock_ms == op.from_ms;
        if moved {
            *clock_ms = clock_ms.saturating_add(op.advance_ms.min(LEASE_STEP_MAX_MS));
        }
        let mut result = TickResult {
            moved,
            clock_ms: *clock_ms,
            ..TickResult::default()
        };
        let mut keys = 0;
        while let Some(id) = self.due_lease() {
            if result.expired == TICK_LEASES_MAX || keys >= TICK_KEYS {
                result.more = true;
                break;
            }
            keys += self.remove_lease(id);
            result.expired += 1;
        }
        result
    }

    fn due_lease(&self) -> Option<i64> {
        let first = self.first_lease_to_expire()?;
        (first.expires_at_ms <= self.meta.lease_clock_ms).then_some(first.id)
    }

    /// The lease clock time of a command whose proposer read the clock `age_ms` ago.
    fn lease_now(&self, age_ms: u64) -> u64 {
        let clock = self.meta.lease_clock_ms;
        clock.saturating_add(age_ms.min(LEASE_STEP_MAX_MS))
    }

    /// Deletes a lease and its keys, in one revision. Returns the number of keys.
    fn remove_lease(&mut self, id: i64) -> usize {
        let keys: Vec<Bytes> = self.lease_keys(id).cloned().collect();
        let mut edit = Edit::begin(self);
        keys.iter().for_each(|key| edit.delete_key(key));
        edit.commit();
        self.leases.remove(id);
        keys.len()
    }
}
