//! The policy between services, and its decision for a call.
//!
//! This module only re-exports; each type is defined next to its spec.

pub use crate::kind::authorization::call::{Call, CallRequest};
pub use crate::kind::authorization::decision::{Decision, Policy, Reason};
pub use crate::kind::authorization::login::Login;
pub use crate::kind::authorization::pattern::CallerPattern;
pub use crate::kind::authorization::rule::{CallRuleSpec, Rule};
pub use crate::kind::authorization::{Authorization, AuthorizationSpec};
pub use crate::kind::segment::{Segment, SegmentSpec};
pub use crate::kind::service::port::CallPort;
pub use crate::kind::virtual_host::service_hosts::{routed_services, unauthorized_routes};
pub use crate::policy::default_authorization::{DefaultAction, DefaultAuthorizationSpec};
