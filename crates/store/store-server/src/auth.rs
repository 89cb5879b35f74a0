//! Authentication and authorization of calls on the client port.

pub(crate) mod authorizer;
pub(crate) mod basic;
pub(crate) mod guard;
pub(crate) mod lockout;
pub(crate) mod passwords;
pub(crate) mod token_sync;
pub(crate) mod tokens;
