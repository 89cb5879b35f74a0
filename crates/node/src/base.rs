//! Options, sockets, shared state and the files for booting without the store.

pub(crate) mod blocking;
pub(crate) mod last_known_good;
pub(crate) mod net;
pub(crate) mod options;
pub(crate) mod state;
