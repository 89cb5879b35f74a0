//! One watch stream: its watchers, requests and responses.
//!
//! Requests are handled first, so that a busy watcher cannot keep its client from cancelling it.
//! Then come live events, history and progress notifications. The next response is built only when
//! the client has taken the previous one.

mod authorization;
mod progress;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::task::Poll;

use futures_util::stream::{BoxStream, StreamExt};
use store_api::errors;
use store_api::etcdserverpb::watch_request::RequestUnion;
use store_api::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use store_mvcc::Caller;
use tokio::sync::watch;
use tokio::time::Interval;
use tonic::Status;

use super::batch::Batch;
use super::context::WatchContext;
use super::deferred::DeferredRequests;
use super::frame::Frame;
use super::hub::AuthVersion;
use super::mailbox::{Mail, Mailbox, Serial};
use super::signals::signals;
use super::watcher::{Delivery, Progress, Step, Watcher};
use super::woken::WhenWoken;

/// The most watchers on one stream. Further create requests are rejected.
pub(crate) const STREAM_WATCHERS_MAX: usize = 50_000;
/// The most bytes of events in one fragment.
const FRAGMENT_BYTES: usize = 1 << 20;
/// The watch id of responses that concern no single watcher.
const NO_WATCH: i64 = -1;

pub(crate) struct Session {
    context: Arc<WatchContext>,
    requests: WhenWoken<Result<WatchRequest, Status>>,
    /// The client has not half-closed the stream.
    requests_open: bool,
    mailbox: Arc<Mailbox>,
    /// By watch id.
    watchers: BTreeMap<i64, Watcher>,
    ids: HashMap<Serial, i64>,
    /// Watchers that are catching up from history, served round robin.
    behind: VecDeque<Serial>,
    /// Responses to send before anything else. One request, batch or tick fills it at a time.
    ready: VecDeque<Frame>,
    next_id: i64,
    /// A progress request is pending until this revision is published.
    progress_requested: Option<i64>,
    progress_timer: Option<Interval>,
    /// The timer fired or the history was compacted, so some watchers may be due a progress notification.
    progress_due: bool,
    published: watch::Receiver<i64>,
    compacted: watch::Receiver<i64>,
    signals: WhenWoken<Result<(), Status>>,
    /// Changes when the hub is reset, which closes this stream.
    epochs: watch::Receiver<u64>,
    caller: Caller,
    /// Learns of denied watchers, which do not fail the call.
    pub(crate) observer: Option<rpc::Observer>,
    /// The auth version at which the watchers were last authorized.
    authorized_at: AuthVersion,
    /// Requests that wait for this node to catch up, and all requests after them.
    deferred: DeferredRequests,
}

impl Session {
    pub(crate) fn open(
        context: Arc<WatchContext>,
        requests: BoxStream<'static, Result<WatchRequest, Status>>,
        caller: Caller,
        requires_leader: bool,
    ) -> Self {
        Self {
            caller,
            observer: None,
            signals: signals(&context.hub, requires_leader),
            authorized_at: context.hub.auth_version(),
            deferred: DeferredRequests::default(),
            requests: WhenWoken::new(requests),
            requests_open: true,
            mailbox: Arc::default(),
            watchers: BTreeMap::new(),
            ids: HashMap::new(),
            behind: VecDeque::new(),
            ready: VecDeque::new(),
            next_id: 0,
            progress_requested: None,
            progress_timer: None,
            progress_due: false,
            published: context.hub.published(),
            compacted: context.hub.compacted(),
            epochs: context.hub.epochs(),
            context,
        }
    }

    /// Waits for the next response.
    ///
    /// # Errors
    /// The request stream failed, or the node or its store is stopping. The error ends the stream.
    pub(crate) async fn next_frame(&mut self) -> Result<Frame, Status> {
        loop {
            // Check before every response, so that nothing is sent after a permission is revoked.
            self.reauthorize();
            if self.context.hub.is_suspended() || self.epochs.has_changed().unwrap_or(true) {
                return Err(errors::stopped());
            }
            if let Some(frame) = self.ready.pop_front() {
                return Ok(frame);
            }
            if let Some(request) = self.deferred.next() {
                self.handle(request).await;
                continue;
            }
            if self.accepts_requests()
                && let Poll::Ready(request) = self.requests.try_next()
            {
                self.on_request(request).await?;
                continue;
            }
            self.deferred.start_catch_up(&self.context);
            if let Some(mail) = self.mailbox.take() {
                self.on_mail(mail);
            } else if let Some(serial) = self.behind.pop_front() {
                self.catch_up(serial).await;
                // A long history must not block the other streams on this thread.
                tokio::task::yield_now().await;
            } else if self.queue_progress() {
                // A response is ready now.
            } else {
                self.wait().await?;
            }
        }
    }

    fn accepts_requests(&self) -> bool {
        self.requests_open && self.deferred.has_capacity()
    }

    async fn wait(&mut self) -> Result<(), Status> {
        let accepts_requests = self.accepts_requests();
        let notifies = self.progress_timer.is_some();
        let timer = async {
            match &mut self.progress_timer {
                Some(clock) => {
                    clock.tick().await;
                }
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            request = self.requests.next(), if accepts_requests => self.on_request(request).await?,
            () = self.deferred.caught_up() => {}
            () = self.mailbox.arrived() => {}
            Some(signal) = self.signals.next() => signal?,
            _ = self.published.changed(), if self.progress_requested.is_some() => {}
            Ok(()) = self.compacted.changed(), if notifies => self.progress_due = true,
            () = timer => {
                self.watchers.values_mut().for_each(Watcher::tick);
                self.progress_due = true;
            }
        }
        Ok(())
    }

    async fn on_request(
        &mut self,
        request: Option<Result<WatchRequest, Status>>,
    ) -> Result<(), Status> {
        let Some(request) = request.transpose()? else {
            // Half-closed: the client still receives events.
            self.requests_open = false;
            return Ok(());
        };
        match request.request_union {
            Some(request) if self.deferred.is_empty() && !self.must_defer(&request) => {
                self.handle(request).await;
            }
            Some(request) => self.deferred.push(request),
            // As in etcd, this is no reason to close the stream's other watchers.
            None => tracing::debug!("ignored a watch request of an unknown kind"),
        }
        Ok(())
    }

    /// Whether this node must catch up before it handles the request. A watch from "now" must not
    /// see writes that were already acknowledged, and a missing permission may have just been
    /// granted.
    fn must_defer(&self, request: &RequestUnion) -> bool {
        match request {
            RequestUnion::CreateRequest(create) if self.context.reader.is_some() => {
                create.start_revision == 0 || self.authorize(create).is_err()
            }
            _ => false,
        }
    }

    async fn handle(&mut self, request: RequestUnion) {
        match request {
            RequestUnion::CreateRequest(create) => match self.authorize(&create) {
                Ok(()) => self.create(create).await,
                Err(error) => self.deny(&create, error),
            },
            RequestUnion::CancelRequest(cancel) => self.cancel(cancel.watch_id),
            RequestUnion::ProgressRequest(_) => {
                self.progress_requested = Some(self.context.hub.image().revision());
            }
        }
    }

    async fn create(&mut self, request: WatchCreateRequest) {
        let newest = self.context.hub.image().revision();
        let response = WatchResponse {
            header: Some(self.context.headers.at(newest)),
            created: true,
            ..WatchResponse::default()
        };
        let serial = self.context.hub.next_serial();
        let wanted = request.watch_id;
        // Choose the id last, so that an invalid request does not use one up.
        let counted = self.context.hub.count_watcher();
        let created = Watcher::new(request, serial, newest, counted)
            .and_then(|watcher| Ok((self.choose_id(wanted)?, watcher)));
        match created {
            Ok((watch_id, watcher)) => {
                if watcher.progress != Progress::Disabled {
                    self.start_progress_timer();
                }
                let is_from_now = watcher.next > newest;
                self.ids.insert(serial, watch_id);
                self.watchers.insert(watch_id, watcher);
                self.ready.push_back(
                    WatchResponse {
                        watch_id,
                        ..response
                    }
                    .into(),
                );
                if is_from_now {
                    // There is no history to read. Register now, before the client sees the
                    // response.
                    self.catch_up(serial).await;
                } else {
                    self.behind.push_back(serial);
                }
            }
            Err(cancel_reason) => {
                let refused = WatchResponse {
                    watch_id: NO_WATCH,
                    canceled: true,
                    cancel_reason,
                    ..response
                };
                self.ready.push_back(refused.into());
            }
        }
    }

    /// The id that the client requested, or the next free one if it requested 0.
    fn choose_id(&mut self, wanted: i64) -> Result<i64, String> {
        if self.watchers.len() >= STREAM_WATCHERS_MAX {
            return Err(format!(
                "skein: a stream can have at most {STREAM_WATCHERS_MAX} watchers; open another \
                 stream"
            ));
        }
        if wanted != 0 {
            return match self.watchers.contains_key(&wanted) {
                true => Err("mvcc: duplicate watch ID provided on the WatchStream".to_owned()),
                false => Ok(wanted),
            };
        }
        while self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        Ok(self.next_id - 1)
    }

    /// Handles a cancel request. As in etcd, an unknown id gets no response.
    fn cancel(&mut self, watch_id: i64) {
        if self.remove(watch_id) {
            let newest = self.context.hub.image().revision();
            self.ready.push_back(self.canceled(watch_id, newest, 0));
        }
    }

    fn remove(&mut self, watch_id: i64) -> bool {
        let Some(watcher) = self.watchers.remove(&watch_id) else {
            return false;
        };
        self.ids.remove(&watcher.serial);
        self.context.hub.unregister(&watcher.filter, watcher.serial);
        if let Some(revision) = &mut self.progress_requested {
            // The progress response may have been waiting for this watcher's start.
            *revision = self.context.hub.image().revision().min(*revision);
        }
        true
    }

    fn canceled(&self, watch_id: i64, revision: i64, compact_revision: i64) -> Frame {
        let header = Some(self.context.headers.at(revision));
        WatchResponse {
            header,
            watch_id,
            canceled: true,
            compact_revision,
            ..Default::default()
        }
        .into()
    }

    fn on_mail(&mut self, mail: Mail) {
        match mail {
            Mail::Events(serial, batch) => self.send(serial, &batch),
            Mail::Behind(serial, revision) => {
                // The watcher may have been cancelled since the mail was posted.
                if let Some(watcher) = self.watcher(serial) {
                    watcher.next = watcher.next.max(revision);
                    self.behind.push_back(serial);
                }
            }
        }
    }

    async fn catch_up(&mut self, serial: Serial) {
        let (context, mailbox) = (self.context.clone(), self.mailbox.clone());
        let Some(watcher) = self.watcher(serial) else {
            return;
        };
        match watcher.catch_up(&context.hub, &mailbox).await {
            Ok(Step::More(batch)) => {
                self.behind.push_back(serial);
                batch.iter().for_each(|batch| self.send(serial, batch));
            }
            Ok(Step::Live(batch)) => batch.iter().for_each(|batch| self.send(serial, batch)),
            Err(compacted) => {
                let Some(&watch_id) = self.ids.get(&serial) else {
                    return;
                };
                self.remove(watch_id);
                let newest = context.hub.image().revision();
                self.ready
                    .push_back(self.canceled(watch_id, newest, compacted.compact_revision));
            }
        }
    }

    fn watcher(&mut self, serial: Serial) -> Option<&mut Watcher> {
        self.watchers.get_mut(self.ids.get(&serial)?)
    }

    fn send(&mut self, serial: Serial, batch: &Batch) {
        let Some(&watch_id) = self.ids.get(&serial) else {
            return;
        };
        let Some(watcher) = self.watchers.get_mut(&watch_id) else {
            return;
        };
        watcher.sent(batch);
        let header = Some(self.context.headers.at(batch.last));
        let head = WatchResponse {
            header,
            watch_id,
            ..Default::default()
        };
        let fragments = match watcher.delivery {
            Delivery::Whole => vec![batch.events().clone()],
            Delivery::Fragments => batch.fragments(FRAGMENT_BYTES),
        };
        let last = fragments.len() - 1;
        self.ready.extend(
            fragments
                .into_iter()
                .enumerate()
                .map(|(index, events)| Frame {
                    head: WatchResponse {
                        fragment: index < last,
                        ..head.clone()
                    },
                    events,
                }),
        );
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        for watcher in self.watchers.values() {
            self.context.hub.unregister(&watcher.filter, watcher.serial);
        }
    }
}
