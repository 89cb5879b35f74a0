//! Analyses of a proxy config, and of a change from one config to another.
//!
//! The crate is pure, and no request runs it. The tests of its public interface are with those of
//! each feature, in `proxy-config/tests/config`.
//!
//! | module | contents |
//! |---|---|
//! | [`explain`] | `skein explain`: the path of one request |
//! | [`graph`] | `skein graph`: the resources and their references |
//! | [`suggest`] | `skein authz suggest`: rules from observed calls |
//! | [`access`] | the access that a change opens |
//! | [`scope`] | the traffic and the nodes that a change may affect |
//! | [`fields`] | the fields that a change touches, and what can judge each |

pub mod access;
pub mod explain;
pub mod fields;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod graph;
pub mod scope;
pub mod suggest;
