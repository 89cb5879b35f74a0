//! Authentication and authorization of calls on the client port.

pub(crate) mod guard;
pub(crate) mod lockout;
pub(crate) mod passwords;
pub(crate) mod tokens;
