//! Moving in from other products, and serving their proxies: imports, exports and xDS.

mod envoy_guide;
mod etcd;
mod export_command;
mod import_command;
mod istio_guide;
mod xds_client;
mod xds_port;
