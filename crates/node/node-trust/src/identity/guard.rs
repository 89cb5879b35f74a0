//! The guards in front of the client, peer and admin ports of a mesh with the built-in CA.

mod admin;
mod client;
mod peer;
mod policy;

pub use self::admin::AdminPortGuard;
pub use self::client::ClientGuard;
pub use self::peer::PeerGuard;
