//! Compatibility with etcd and its clients.

pub(crate) mod differential;
pub(crate) mod etcdctl;
pub(crate) mod json_gateway;
