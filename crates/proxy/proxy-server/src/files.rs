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
//! - [`contents`]: the files that the node holds in memory.
//! - [`node`]: runs the above for a request.
//! - [`revalidation`], [`table`], [`cache`]: a worker's lookups, and what keeps them valid.
//! - [`worker`]: chooses between the cache and a file thread.
//! - [`status`]: the roots that the node cannot serve.

pub(crate) mod aliases;
mod cache;
mod contents;
mod digest;
pub(crate) mod error;
mod keys;
pub(crate) mod name;
pub(crate) mod node;
pub(crate) mod open_file;
mod pool;
mod revalidation;
pub(crate) mod roots;
pub(crate) mod status;
mod table;
mod watch;
pub(crate) mod worker;
