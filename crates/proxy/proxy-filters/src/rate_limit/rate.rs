//! The token buckets of one rate, in either scope.

use std::sync::Arc;
use std::time::Instant;

use proxy_config::filter::FilterId;
use proxy_config::filter::rate_limit::{KeyPart, RateLimitScope, RequestRate};

use super::bucket::{Exceeded, Nanos, Rate};
use super::headers::RateHeaders;
use super::key::KeyHasher;
use super::mesh::{MeshLimit, MeshStats};
use super::table::Table;
use crate::api::request::Request;
use crate::shares::ShareExchange;

pub(super) struct RateLimiter {
    pub(super) rule: String,
    pub(super) settings: RequestRate,
    pub(super) headers: RateHeaders,
    hasher: KeyHasher,
    buckets: Buckets,
}

enum Buckets {
    Node(Rate, Table<()>),
    Mesh(Arc<MeshLimit>),
}

impl RateLimiter {
    pub(super) fn start(
        id: &FilterId,
        rule: String,
        settings: RequestRate,
        scope: RateLimitScope,
        shares: &Arc<ShareExchange>,
    ) -> Arc<Self> {
        let rate = Rate::new(settings.requests, settings.per, settings.burst);
        // Nodes share a limit only while they agree on its settings.
        let description = format!("{id}: {rule}, burst {}", settings.burst);
        let hasher = KeyHasher::new(shares.secret(), &description);
        let now = Instant::now();
        let buckets = match scope {
            RateLimitScope::Node => Buckets::Node(rate, Table::new(now)),
            RateLimitScope::Mesh => {
                Buckets::Mesh(MeshLimit::start(hasher.limit_id(), rate, shares, now))
            }
        };
        Arc::new(Self {
            rule,
            settings,
            headers: RateHeaders::new(settings),
            hasher,
            buckets,
        })
    }

    /// Takes a token, and returns the bucket's debt.
    pub(super) fn acquire(&self, by: &[KeyPart], request: &dyn Request) -> Result<Nanos, Exceeded> {
        let key = self.hasher.key(by, request);
        let now = request.started().into_std();
        match &self.buckets {
            Buckets::Node(rate, table) => table.update(key, now, |slot, now| {
                slot.bucket.try_take(*rate, now)?;
                Ok(slot.bucket.debt(now))
            }),
            Buckets::Mesh(limit) => limit.acquire(key, now),
        }
    }

    pub(super) fn stats(&self) -> MeshStats {
        match &self.buckets {
            Buckets::Node(_, table) => MeshStats {
                table: table.stats(Instant::now()),
                peer_requests: 0,
                skipped: 0,
            },
            Buckets::Mesh(limit) => limit.stats(Instant::now()),
        }
    }
}
