//! The key-value store: reads, writes, disk failures and resource limits.

mod disk_format;
mod endpoints;
mod full_disk;
mod kv;
mod lock;
mod render;
mod reverted;
mod transfer;
mod unavailable;
mod watch;
