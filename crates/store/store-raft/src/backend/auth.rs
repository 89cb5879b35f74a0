//! Stores the auth state in the backend.
//!
//! Users and roles change rarely, so they share one key, which is written only when they change and
//! in the same batch as the applied position.

use bytes::Bytes;
use prost::Message;
use store_api::skeinpb as pb;
use store_mvcc::{Auth, Image};

use crate::convert::auth::{auth_from_pb, auth_to_pb};

/// Sorts after all MVCC keys and before all lease pages.
const KEY: &[u8] = &[0xfe];

pub(crate) fn is_key(key: &[u8]) -> bool {
    key == KEY
}

/// Encodes the auth state, unless it is the default.
pub(crate) fn encode(image: &Image) -> Option<(Bytes, Bytes)> {
    encode_if_changed(&Image::default(), image)
}

/// Encodes the auth state if it differs between the two images.
pub(crate) fn encode_if_changed(from: &Image, to: &Image) -> Option<(Bytes, Bytes)> {
    let changed = from.auth() != to.auth();
    changed.then(|| {
        let value = auth_to_pb(to.auth()).encode_to_vec();
        (Bytes::from_static(KEY), value.into())
    })
}

pub(crate) fn read(value: Bytes) -> Result<Auth, String> {
    let state = pb::AuthState::decode(value).map_err(|error| error.to_string())?;
    auth_from_pb(state).map_err(|error| error.to_string())
}
