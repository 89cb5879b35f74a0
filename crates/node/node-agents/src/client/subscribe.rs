//! Opens the feed, and keeps the server informed of the Services that this agent uses.

use std::collections::BTreeMap;

use control_api::agent::feed_client::FeedClient;
use control_api::agent::selective_feed_client::SelectiveFeedClient;
use control_api::{MESSAGE_BYTES_MAX, agent as pb};
use futures_util::StreamExt;
use futures_util::stream::{iter, unfold};
use mesh_link::Session;
use proxy_config::compiled::ResourceName;
use proxy_server::UsedServices;
use tonic::{Status, Streaming};

use crate::wire::USED_SERVICES_MAX;

/// What the names of used Services can add to a request. Both parts of a name are DNS labels.
pub(super) const NAMES_BYTES_MAX: usize = USED_SERVICES_MAX * 132;

/// Subscribes to all endpoints only if this agent uses too many Services.
pub(super) async fn open(
    session: Session,
    request: pb::SubscribeRequest,
    used: &UsedServices,
) -> Result<Streaming<pb::SubscribeResponse>, Status> {
    let mut used = used.subscribe();
    let mut first = naming(&used.borrow_and_update());
    if first.used_services.len() <= USED_SERVICES_MAX {
        first.subscribe = Some(request);
        let later = unfold(used, |mut used| async move {
            used.changed().await.ok()?;
            let next = naming(&used.borrow_and_update());
            Some((next, used))
        });
        let client = SelectiveFeedClient::new(session);
        let mut client = client.max_decoding_message_size(MESSAGE_BYTES_MAX);
        let requests = iter([first]).chain(later);
        return Ok(client.follow(requests).await?.into_inner());
    }
    let mut client = FeedClient::new(session).max_decoding_message_size(MESSAGE_BYTES_MAX);
    Ok(client.subscribe(request).await?.into_inner())
}

fn naming<T>(used: &BTreeMap<ResourceName, T>) -> pb::FollowRequest {
    let name = |it: &ResourceName| format!("{}/{}", it.namespace, it.name);
    pb::FollowRequest {
        subscribe: None,
        used_services: used.keys().map(name).collect(),
    }
}
