//! Divides a key's rate among the nodes while the key is over its limit.
//!
//! If every node took each new token from its copy of the bucket, they would all overdraw it
//! together and then all reject together. Instead, a node admits its share of the rate, which is
//! its share of the key's recent requests. It goes faster or slower as the bucket is above or below
//! a reserve, so an error in the shares does not accumulate.

use super::bucket::{Bucket, MILLISECOND, Nanos, Rate, SECOND};

/// Slower limits are not paced: gossip is fast compared to their tokens.
const TOKEN_MAX: Nanos = 500 * MILLISECOND;

/// The time constant with which requests fade from the demand, in seconds.
const DEMAND_WINDOW: f32 = 0.5;

/// Pacing ends when demand falls below this fraction of the rate.
const RELEASE_DEMAND: f32 = 0.9;

/// The reserve is half of the bucket, up to the tokens of this many seconds. It absorbs the
/// requests that other nodes have admitted and not yet reported.
const RESERVE_MAX: f32 = 0.5;

/// Above this multiple of the reserve any request is admitted, so that outdated shares waste no
/// tokens.
const SURPLUS: f32 = 1.8;

/// The time constant with which the bucket returns to the reserve, in seconds. It must exceed the
/// delay of gossip.
const RESPONSE_TIME: f32 = 1.0;

/// For how many seconds a node can save its share, beyond its share of the bucket.
const CREDIT_WINDOW: f32 = 0.25;

/// One key's share on this node.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Pacer {
    updated: Nanos,
    /// Recent requests to this node and to all others, whether admitted or not.
    own_demand: f32,
    peer_demand: f32,
    /// The requests that this node may admit.
    credit: f32,
    is_active: bool,
}

impl Pacer {
    pub(super) fn applies_to(rate: Rate) -> bool {
        rate.token <= TOKEN_MAX
    }

    /// Decides on a request to this node. The caller takes the token.
    pub(super) fn admits(&mut self, bucket: &Bucket, rate: Rate, now: Nanos) -> bool {
        let level = level(bucket, rate, now);
        self.advance(level, rate, now);
        self.own_demand += 1.0;
        let has_token = bucket.wait(rate, now) == 0;
        if has_token && (!self.is_active || level >= SURPLUS * reserve(rate)) {
            return true;
        }
        self.activate();
        let has_credit = self.credit >= 1.0;
        if has_credit {
            self.credit -= 1.0;
        }
        has_credit
    }

    /// Adds requests to another node to the demand.
    pub(super) fn observe(&mut self, requests: u32, bucket: &Bucket, rate: Rate, now: Nanos) {
        self.advance(level(bucket, rate, now), rate, now);
        self.peer_demand += requests as f32;
    }

    /// Starts pacing, because a node has rejected a request.
    pub(super) fn activate(&mut self) {
        if !self.is_active {
            (self.is_active, self.credit) = (true, 0.0);
        }
    }

    fn advance(&mut self, level: f32, rate: Rate, now: Nanos) {
        let elapsed = seconds(now - self.updated);
        self.updated = now;
        let per_second = 1.0 / seconds(rate.token);
        if self.is_active {
            let demand = (self.own_demand + self.peer_demand).max(f32::MIN_POSITIVE);
            let share = per_second * (self.own_demand / demand);
            let gain = (1.0 + (level - reserve(rate)) / RESPONSE_TIME).max(0.0);
            let credit_max = 1.0 + share * (CREDIT_WINDOW + level.max(0.0));
            self.credit = (self.credit + elapsed * share * gain).min(credit_max);
        }
        let fade = (-elapsed / DEMAND_WINDOW).exp();
        self.own_demand *= fade;
        self.peer_demand *= fade;
        let demand = (self.own_demand + self.peer_demand) / DEMAND_WINDOW;
        self.is_active &= demand >= RELEASE_DEMAND * per_second;
    }
}

/// The tokens in the bucket, in seconds; negative if it is overdrawn.
fn level(bucket: &Bucket, rate: Rate, now: Nanos) -> f32 {
    (rate.capacity as i64 - bucket.debt(now) as i64) as f32 / SECOND as f32
}

fn reserve(rate: Rate) -> f32 {
    (seconds(rate.capacity) / 2.0).min(RESERVE_MAX)
}

fn seconds(nanos: Nanos) -> f32 {
    nanos as f32 / SECOND as f32
}
