//! Tells the voters that are down from those that are only cut off from the responding server.
//!
//! A server without a quorum cannot know that, so the command asks the others itself.

use bytes::Bytes;
use control_api::v1::{ConfigState, NodeStatus, Role, StatusResponse};
use futures_util::future::join_all;
use mesh_report::quorum::QuorumLoss;
use mesh_report::view::{Origin, ViewName};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use store_client::outage::{Reach, reach};

use crate::client::quorum::{self, REQUEST_TIMEOUT};
use crate::client::session::Session;

/// Like [`quorum::loss_in`], but first asks every endpoint, and each voter that seems to be down.
pub async fn confirmed_loss(session: &Session, status: &StatusResponse) -> Option<QuorumLoss> {
    let mut loss = quorum::loss_in(status)?;
    let is_lost = |it: &&NodeStatus| it.state() == ConfigState::Down && it.role() != Role::Agent;
    let lost = Vec::from_iter(status.nodes.iter().filter(is_lost));
    if lost.is_empty() {
        return Some(loss);
    }
    let known = session.endpoints();
    let advertised = lost
        .iter()
        .filter_map(|it| Some(&it.addresses.as_ref()?.client));
    let further = advertised.filter(|it| !known.iter().any(|known| known.ends_with(it.as_str())));
    let asked = known.iter().chain(further).map(|it| ask(session, it));
    for response in join_all(asked).await.into_iter().flatten() {
        // Another node, or one of another mesh, may have taken the address.
        let is_sender = |node: &NodeStatus| {
            let is_same = |it: &NodeStatus| it.id == node.id && it.state() != ConfigState::Down;
            node.name == response.answered_by && response.nodes.iter().any(is_same)
        };
        if response.mesh_id == status.mesh_id && lost.iter().any(|it| is_sender(it)) {
            loss.mark_cut_off(
                &status.answered_by,
                &response.answered_by,
                response.has_quorum,
            );
        }
    }
    Some(loss)
}

async fn ask(session: &Session, endpoint: &str) -> Option<StatusResponse> {
    let client = session.client_for(endpoint).ok()?;
    // A call would retry a refused connection until its deadline.
    if Box::pin(reach(&client, REQUEST_TIMEOUT)).await == Reach::Unreachable {
        return None;
    }
    Box::pin(quorum::status(&client)).await
}

/// The corrected `json` of a view, if it takes a voter for down that is cut off.
pub(super) async fn correct_view(session: &Session, view: &str, json: &[u8]) -> Option<Bytes> {
    #[derive(Deserialize)]
    struct AnyView {
        origin: Origin,
    }

    let AnyView { mut origin } = serde_json::from_slice(json).ok()?;
    origin.quorum_loss.as_ref()?;
    let status = quorum::status(session.store()).await;
    let status = status.filter(|it| it.answered_by == origin.reported_by)?;
    let loss = confirmed_loss(session, &status).await;
    let loss = loss.filter(QuorumLoss::has_cut_off_voters)?;
    let mut corrected = match view.parse() {
        Ok(ViewName::Doctor) => edit(json, |it| loss.correct_doctor(it)),
        Ok(ViewName::Overview) => edit(json, |it| loss.correct_overview(it)),
        _ => serde_json::from_slice(json).ok(),
    }?;
    loss.correct_origin(&mut origin);
    *corrected.get_mut("origin")? = serde_json::to_value(origin).ok()?;
    Some(corrected.to_string().into())
}

fn edit<T: Serialize + DeserializeOwned>(
    json: &[u8],
    change: impl FnOnce(&mut T),
) -> Option<Value> {
    let mut view = serde_json::from_slice(json).ok()?;
    change(&mut view);
    serde_json::to_value(view).ok()
}
