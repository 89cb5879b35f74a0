//! The guards in front of the client, peer and admin ports of a mesh with the built-in CA.

mod admin;
mod client;
mod peer;
mod policy;

pub(crate) use self::admin::AdminPortGuard;
pub(crate) use self::client::ClientGuard;
pub(crate) use self::peer::PeerGuard;
