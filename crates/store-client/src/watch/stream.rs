//! One watch stream on one endpoint, and what it does when it is silent.

use std::time::Duration;

use store_api::etcdserverpb::watch_request::RequestUnion;
use store_api::etcdserverpb::{ResponseHeader, WatchProgressRequest, WatchRequest, WatchResponse};
use store_api::mvccpb::Event;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tonic::{Status, Streaming};

/// How long a stream on a node without a leader may be silent before the search starts again. Such
/// a node never ends the stream by itself.
const LEADERLESS_SILENCE: Duration = Duration::from_secs(2);
/// How long a stream that polls for progress is silent before each request.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The watch id of the response to a progress request.
const NO_WATCH: i64 = -1;

#[derive(Debug)]
pub(super) struct OpenStream {
    responses: Streaming<WatchResponse>,
    requests: mpsc::Sender<WatchRequest>,
    has_leader: bool,
    polls_progress: bool,
    silent_since: Instant,
    /// The latest requested progress. Older etcd servers can send it ahead of the events that it
    /// covers, so it is held back until the next one arrives.
    progress: Option<ResponseHeader>,
    /// A response arrived after the watch was created.
    pub(super) has_responded: bool,
    /// The events of an incomplete fragmented response.
    pub(super) fragments: Vec<Event>,
}

impl OpenStream {
    pub(super) fn new(
        responses: Streaming<WatchResponse>,
        requests: mpsc::Sender<WatchRequest>,
        has_leader: bool,
        polls_progress: bool,
    ) -> Self {
        Self {
            responses,
            requests,
            has_leader,
            polls_progress,
            silent_since: Instant::now(),
            progress: None,
            has_responded: false,
            fragments: Vec::new(),
        }
    }

    /// The next response; `None` if the stream has ended or expired.
    pub(super) async fn message(&mut self) -> Result<Option<WatchResponse>, Status> {
        let limit = match (self.has_leader, self.polls_progress) {
            (false, _) => LEADERLESS_SILENCE,
            (true, true) => PROGRESS_INTERVAL,
            (true, false) => return self.responses.message().await,
        };
        loop {
            let message = timeout_at(self.silent_since + limit, self.responses.message()).await;
            self.silent_since = Instant::now();
            match message {
                Ok(Ok(Some(mut response)))
                    if response.watch_id == NO_WATCH && !response.canceled =>
                {
                    std::mem::swap(&mut response.header, &mut self.progress);
                    if self.fragments.is_empty() {
                        return Ok(Some(response));
                    }
                }
                Ok(message) => return message,
                Err(_elapsed) if self.has_leader => {
                    let request_union =
                        Some(RequestUnion::ProgressRequest(WatchProgressRequest {}));
                    let _ = self.requests.try_send(WatchRequest { request_union });
                }
                Err(_elapsed) => return Ok(None),
            }
        }
    }
}
