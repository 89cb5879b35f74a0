//! Compatibility with etcd and its clients.

mod differential;
pub(crate) mod etcdctl;
mod json_gateway;
