//! The compiled form of access logs, for the proxy that writes them.
//!
//! This module only re-exports; each type is defined next to its spec.

pub use crate::policy::access_log::condition::{Outcome, RESPONSE_FLAGS};
pub use crate::policy::access_log::fields::JsonField;
pub use crate::policy::access_log::format::{Segment, Template};
pub use crate::policy::access_log::operator::{
    AddressOf, AddressPart, CertificateField, GrpcStatusStyle, Header, Operator, StandardField,
    TlsProperty,
};
pub use crate::policy::access_log::path::is_in_system_directory;
pub use crate::policy::access_log::selection::LogSelection;
pub use crate::policy::access_log::time_format::TimeFormat;
pub use crate::policy::access_log::{AccessLog, Layout, LogMode};
