//! The key-value store: reads, writes, disk failures and resource limits.

mod client;
mod disk_format;
mod endpoints;
mod exactly_once;
mod full_disk;
mod initial_policy;
mod key_history;
mod kv;
mod lock;
mod lost_log;
mod quorum;
mod render;
mod reverted;
mod transfer;
mod unavailable;
mod voters;
mod watch;
