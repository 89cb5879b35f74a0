//! The built-in CA at run time.
//!
//! Every node keeps its own credentials (`local`, `keeper`) and guards its ports (`verifier`,
//! `guard`). Every server also runs the CA: `founding` creates it, `enrollment` and `service` serve
//! it, and the leader finishes each `removal` and `key_rotation`. `adoption` brings it to a
//! mesh that was started without it, and `xds` issues the identities of xDS clients.
//! `presence` notices nodes that are down, `announcer` calls them, `reaper` removes them, and
//! `succession` lets them follow a restored mesh.

pub(crate) mod adoption;
mod anchor;
pub(crate) mod announcer;
pub(crate) mod authority;
pub(crate) mod ca_state;
pub(crate) mod enrollment;
mod errors;
pub(crate) mod fleet;
pub(crate) mod founding;
pub(crate) mod guard;
mod hosts;
pub(crate) mod keeper;
pub(crate) mod key_rotation;
pub(crate) mod local;
mod metrics;
pub(crate) mod own_record;
pub(crate) mod presence;
pub(crate) mod reaper;
pub(crate) mod registry;
pub(crate) mod removal;
pub(crate) mod restore;
pub(crate) mod service;
pub(crate) mod stored;
mod subscription;
mod succession;
mod tokens;
mod users;
pub(crate) mod verifier;
mod xds;
