//! Finds and reads the files of `files` routes. `http::files` turns them into responses.
//!
//! A call that may wait for a disk runs in the [`pool`], never on a worker. Each module imports
//! only those before it in this list:
//!
//! - [`error`], [`name`]: why no file is served; the file name for a request's path.
//! - [`aliases`]: refuses a file that is protected under another path.
//! - [`roots`]: confines a name to the directories that the node allows.
//! - [`keys`], [`watch`]: the files that are private keys; whether a file was written.
//! - [`pool`]: the threads.
//! - [`open_file`], [`digest`]: reading one version of a file; its entity tag.
//! - [`node`]: runs the above for a request.
//! - [`cache`]: a worker's most recent small files.
//! - [`status`]: the roots that the node cannot serve.

pub(crate) mod aliases;
pub(crate) mod cache;
mod digest;
pub(crate) mod error;
mod keys;
pub(crate) mod name;
pub(crate) mod node;
pub(crate) mod open_file;
mod pool;
pub(crate) mod roots;
pub(crate) mod status;
mod watch;
