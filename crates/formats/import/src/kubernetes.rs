//! What the Istio and Gateway API converters share: reading Kubernetes objects, and building
//! listeners, virtual hosts and backends from them.

pub(crate) mod annotations;
pub(crate) mod builder;
pub(crate) mod certificates;
pub(crate) mod endpoints;
pub(crate) mod hosts;
pub(crate) mod http;
pub(crate) mod inventory;
pub(crate) mod listeners;
pub(crate) mod namespaces;
pub(crate) mod object;
pub(crate) mod read;
pub(crate) mod route;
pub(crate) mod service;
