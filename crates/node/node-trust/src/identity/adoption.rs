//! Moves a running mesh to the built-in CA, in four steps.
//!
//! 1. `service` creates the CA, marked as adopting.
//! 2. On each server, `member` creates an identity and saves its credentials.
//! 3. The operator restarts each server. It then runs like any server with credentials, except that
//!    `transition` still admits what its flags admitted. A restart also replaces its connections,
//!    so that all peers use the built-in CA once the last server is back.
//! 4. `service` enables authentication and clears the mark. The leader's `member` task then
//!    replaces the keys that the old credentials gave access to.

mod member;
mod service;
mod state;
mod transition;

pub use self::state::Adoption;
pub use self::transition::Transition;
