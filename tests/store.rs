//! The key-value store: reads, writes, disk failures and resource limits.

pub(crate) mod abuse;
pub(crate) mod disk_format;
pub(crate) mod endpoints;
pub(crate) mod full_disk;
pub(crate) mod kv;
pub(crate) mod unavailable;
