//! Pauses all orders at a CA after a rate limit that is not specific to one host.
//!
//! Requests for accounts and orders are sent one at a time, so the first refusal stops the rest.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use node_trust::records::{self, Change, Record, Records};
use proxy_acme::{Error, ErrorKind, LimitScope, pause_length};
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::acme::attempt::{Attempt, revision, store_error};
use crate::acme::record::{Pause, now};

/// After this wait a request is sent anyway, so that one that hangs does not block other hosts.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

/// The pauses of all issuers.
pub(super) struct Pauses {
    records: Records,
    queues: parking_lot::Mutex<BTreeMap<Arc<str>, Weak<Mutex<()>>>>,
}

impl Pauses {
    pub(super) fn new(records: Records) -> Self {
        Self {
            records,
            queues: parking_lot::Mutex::default(),
        }
    }

    /// Runs `request` unless the issuer is paused. A limit starts a pause, and success ends it.
    pub(super) async fn admit<T>(
        &self,
        attempt: &Attempt,
        request: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let (queue, key) = (
            self.queue(&attempt.id.issuer),
            Pause::key(&attempt.id.issuer),
        );
        let _permit = timeout(QUEUE_TIMEOUT, queue.lock()).await;
        let record = records::get(&self.records.image().await.map_err(store_error)?, &key);
        if let Some(pause) = record.as_ref().and_then(Record::decode::<Pause>)
            && pause.until > now()
            && !attempt.state.is_requested
        {
            return Err(Error::new(ErrorKind::Paused, pause.last_error));
        }
        let result = request.await;
        if let Err(error) = &result {
            self.record(attempt, error).await;
        } else if let Some(record) = record {
            self.commit(Change::new().expect(&key, record.revision).delete(&key))
                .await;
        }
        result
    }

    /// Pauses the issuer if `error` calls for that. An error may be recorded more than once.
    pub(super) async fn record(&self, attempt: &Attempt, error: &Error) {
        let (host, issuer) = (&attempt.id.host, &attempt.id.issuer);
        let Some(scope) = error.limit_scope(host).filter(|it| *it != LimitScope::Host) else {
            return;
        };
        let key = Pause::key(issuer);
        let record = records::get(&self.records.local_image(), &key);
        let mut pause: Pause = record.as_ref().and_then(Record::decode).unwrap_or_default();
        let (now, is_other_host) = (now(), pause.last_host != **host);
        // Requests that were in flight when a pause began do not make the next one longer.
        let is_new = pause.until <= now;
        pause.refusals = pause
            .refusals
            .saturating_add((is_new && is_other_host).into());
        let seconds = pause_length(error, scope, pause.refusals).as_secs();
        if is_new && seconds > 0 {
            tracing::warn!(%issuer, seconds, %error, "pausing all certificate orders");
        }
        // The current second has begun already.
        pause.until = pause.until.max(now + seconds + u64::from(seconds > 0));
        (pause.last_host, pause.last_error) = (host.to_string(), error.to_string());
        let change = Change::new().expect(&key, revision(record.as_ref()));
        self.commit(change.put(&key, &pause, None)).await;
    }

    /// A failed write must not replace the CA's response. The next request repeats it.
    async fn commit(&self, change: Change) {
        if let Err(status) = self.records.commit(change).await {
            tracing::warn!(
                error = status.message(),
                "failed to store a CA's rate limit"
            );
        }
    }

    fn queue(&self, issuer: &Arc<str>) -> Arc<Mutex<()>> {
        let mut queues = self.queues.lock();
        queues.retain(|_, queue| queue.strong_count() > 0);
        let queue = queues
            .get(issuer)
            .and_then(Weak::upgrade)
            .unwrap_or_default();
        queues.insert(Arc::clone(issuer), Arc::downgrade(&queue));
        queue
    }
}
