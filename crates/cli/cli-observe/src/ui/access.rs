//! What the user may read and write, so that the dashboard offers nothing else.
//!
//! The servers decide each question. Whatever they do not deny is offered.

use bytes::Bytes;
use cli_base::client::keys::describe;
use cli_base::client::session::Session;
use cli_base::client::views::fetch;
use control_api::report::{Parameter, QueryRequest};
use dashboard::routes;
use mesh_report::view::ViewName;
use store_api::etcdserverpb::RangeRequest;
use store_api::keyspb::previews_client::PreviewsClient;
use store_api::keyspb::{CommitRequest, Selection, Write};
use store_client::{Client, ClientError, prefix_end};
use tonic::Code;

/// What the user could open when the command started.
pub(super) struct Access {
    denied_pages: Vec<&'static str>,
    /// The shortest prefix that may be listed.
    keys_root: String,
}

impl Access {
    /// `prefix` is known to be readable.
    pub(super) async fn probe(session: &Session, prefix: Option<&str>) -> Self {
        let mut denied_pages = denied_views(session).await;
        let keys_root = keys_root(session.store(), prefix).await;
        if keys_root.is_none() {
            // The config is stored as keys, so its readers can see the store's size.
            let reads_nothing = !denied_pages.is_empty();
            denied_pages.push(routes::KEYS);
            denied_pages.extend(reads_nothing.then_some(routes::STORE));
        }
        Self {
            denied_pages,
            keys_root: keys_root.unwrap_or_default().to_owned(),
        }
    }

    pub(super) fn response(&self) -> hyper::Response<Bytes> {
        routes::access_response(&self.denied_pages, &self.keys_root)
    }
}

async fn denied_views(session: &Session) -> Vec<&'static str> {
    let is_denied = async |view: ViewName, parameters: Vec<Parameter>| {
        let view = view.to_string();
        is_denial(&fetch(session, &QueryRequest { view, parameters }).await)
    };
    let mut denied = Vec::new();
    // A user who may read the config's history may read every view.
    if is_denied(ViewName::History, Vec::new()).await {
        for view in ViewName::ALL {
            // A server checks the permission first, and then refuses this without building the view.
            if is_denied(view, vec![Parameter::default()]).await {
                denied.push(view.as_str());
            }
        }
    }
    denied
}

/// The first of the folders around `prefix` that may be listed, or else `prefix`.
async fn keys_root<'a>(store: &Client, prefix: Option<&'a str>) -> Option<&'a str> {
    let text = prefix.unwrap_or_default();
    let ends = text.match_indices('/').map(|(index, _)| index + 1);
    for end in [0].into_iter().chain(ends) {
        if !is_denial(&check_readable(store, &text[..end]).await) {
            return Some(&text[..end]);
        }
    }
    prefix
}

/// Fails unless the user may read every key that starts with `prefix`. It needs no quorum.
pub(super) async fn check_readable(store: &Client, prefix: &str) -> Result<(), ClientError> {
    let request = RangeRequest {
        // etcd rejects an empty key.
        key: Bytes::from(prefix.to_owned()).max(Bytes::from_static(b"\0")),
        range_end: prefix_end(prefix.as_bytes()),
        count_only: true,
        serializable: true,
        ..Default::default()
    };
    Box::pin(store.range(request)).await.map(drop)
}

/// Whether the user may write at least one key of `selection`.
pub(super) async fn may_write_within(store: &Client, selection: &Selection) -> bool {
    if !selection.prefix {
        return may_write(store, [&selection.key]).await;
    }
    let description = describe(store, &selection.key).await;
    !description.is_ok_and(|it| it.is_read_only)
}

/// Whether the user may write all of `keys`.
pub(super) async fn may_write(store: &Client, keys: impl IntoIterator<Item = &Bytes>) -> bool {
    // A forced deletion is the write that is cheapest to check.
    let deletion = |key: &Bytes| Write {
        key: key.clone(),
        ..Default::default()
    };
    let request = &CommitRequest {
        writes: keys.into_iter().map(deletion).collect(),
        force: true,
        ..Default::default()
    };
    let call = |channel| async move { PreviewsClient::new(channel).check(request.clone()).await };
    let response = Box::pin(store.read(call)).await;
    !response.is_ok_and(|it| it.get_ref().is_denied)
}

fn is_denial<T>(result: &Result<T, ClientError>) -> bool {
    matches!(
        result,
        Err(ClientError::Answered {
            code: Code::PermissionDenied,
            ..
        })
    )
}
