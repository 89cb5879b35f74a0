//! The parts of linking and routing that `proxy-inspect` reuses, so that it agrees with the proxy.
//!
//! This module only re-exports.

pub use crate::kind::authorization::RULES_MAX;
pub use crate::kind::dependency::Dependency;
pub use crate::kind::secret::header_dependencies;
pub use crate::kind::service::port::DeclaredPort;
pub use crate::kind::virtual_host::service_hosts::{domains, is_service_host, service_of};
pub use crate::matching::table::RouteTable;
pub use crate::matching::value::encoded;
pub use crate::pipeline::compile::authorization::unlinked_policy;
pub use crate::pipeline::indexed::IndexedSet;
pub use crate::value::selector::{covers, may_overlap};
