//! Read permissions of a session's watchers, checked at creation and whenever permissions change.

use store_api::etcdserverpb::{WatchCreateRequest, WatchResponse};
use store_mvcc::{AuthError, KeyRange};

use super::{NO_WATCH, Session};
use crate::request::response::auth_error;
use crate::watch::watcher::watched_range;

impl Session {
    pub(super) fn authorize(&self, request: &WatchCreateRequest) -> Result<(), AuthError> {
        let range = watched_range(request);
        let image = self.context.hub.image();
        image.auth().check_read(&self.caller, &range)
    }

    fn report_denial(&self, range: &KeyRange, error: AuthError) {
        if let Some(observer) = &self.observer {
            observer.stream_error(&auth_error(error), Some(range));
        }
    }

    pub(super) fn deny(&mut self, request: &WatchCreateRequest, error: AuthError) {
        self.report_denial(&watched_range(request), error);
        let newest = self.context.hub.image().revision();
        let refused = WatchResponse {
            header: Some(self.context.headers.at(newest)),
            created: true,
            watch_id: NO_WATCH,
            canceled: true,
            cancel_reason: cancel_reason_of(error),
            ..WatchResponse::default()
        };
        self.ready.push_back(refused.into());
    }

    /// Cancels the watchers whose permission was revoked and drops their queued events. Called
    /// before each response, when the image is at least as new as any queued event.
    pub(super) fn reauthorize(&mut self) {
        let version = self.context.hub.auth_version();
        if version == self.authorized_at {
            return;
        }
        self.authorized_at = version;
        let image = self.context.hub.image();
        let revoked: Vec<(i64, AuthError)> = self
            .watchers
            .iter()
            .filter_map(|(id, watcher)| {
                let range = &watcher.filter.range;
                let error = image.auth().check_read(&self.caller, range).err()?;
                self.report_denial(range, error);
                Some((*id, error))
            })
            .collect();
        for (watch_id, error) in revoked {
            self.remove(watch_id);
            self.ready
                .retain(|frame| frame.head.watch_id != watch_id || frame.events.is_empty());
            let mut canceled = self.canceled(watch_id, image.revision(), 0);
            canceled.head.cancel_reason = cancel_reason_of(error);
            self.ready.push_back(canceled);
        }
    }
}

/// The cancel reason in the format that etcd's clients parse.
fn cancel_reason_of(error: AuthError) -> String {
    let status = auth_error(error);
    let (code, text) = (status.code(), status.message());
    format!("rpc error: code = {code:?} desc = {text}")
}
