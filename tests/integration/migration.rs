//! Moving in from other products, and serving their proxies: imports, exports and xDS.

mod etcd;
mod export_command;
mod import_command;
mod xds_client;
mod xds_port;
