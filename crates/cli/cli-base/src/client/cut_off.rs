//! Corrects a view that takes a voter for down although it is only cut off from the responding server.

use bytes::Bytes;
use mesh_report::quorum::QuorumLoss;
use mesh_report::view::{Origin, ViewName};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::client::quorum::{self, confirmed_loss};
use crate::client::session::Session;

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
