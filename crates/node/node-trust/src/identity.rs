//! The built-in CA at run time.
//!
//! Every node keeps its own credentials (`local`, `keeper`) and guards its ports (`verifier`,
//! `guard`). Every server also runs the CA: `founding` creates it, `enrollment` and `service` serve
//! it, and the leader finishes each `removal` and `key_rotation`. `adoption` brings it to a
//! mesh that was started without it, and `xds` issues the identities of xDS clients.
//! `presence` notices nodes that are down, `announcer` calls them, `reaper` removes them, and
//! `succession` lets them follow a restored mesh.

pub mod adoption;
mod anchor;
pub mod announcer;
pub mod authority;
pub mod ca_state;
pub mod enrollment;
mod errors;
pub(crate) mod fleet;
pub mod founding;
pub mod guard;
mod hosts;
pub mod keeper;
pub mod key_rotation;
pub mod local;
mod metrics;
pub mod own_record;
pub(crate) mod presence;
pub mod reaper;
pub mod registry;
pub mod removal;
pub mod restore;
pub mod service;
pub mod stored;
mod subscription;
mod succession;
mod tokens;
mod users;
pub mod verifier;
mod xds;
