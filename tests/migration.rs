//! Moving in from other products, and serving their proxies: imports, exports and xDS.

mod etcd;
mod import_command;
