//! Which endpoint of a cluster gets the next request.
//!
//! Owns the algorithms, the set of endpoints that may be chosen ([`Eligible`]), and who is ejected for
//! bad answers ([`Outliers`]). Pure: load, time
//! and randomness are arguments, health is a view that others merged. Never opens a
//! connection, never judges health, never adds an endpoint.

mod balancer;
mod consistent_hash;
mod edf;
mod eligible;
mod ewma;
mod hash;
mod health;
mod hosts;
mod outlier;
mod priority;
mod slow_start;
mod subsets;

pub use balancer::{Balancer, Load, PickContext};
pub use eligible::Eligible;
pub use ewma::Ewma;
pub use hash::hash;
pub use health::Availability;
pub use outlier::{Ejection, OutlierKind, Outliers, RequestCounts};
pub use slow_start::slow_start_share;
pub use subsets::EndpointGroups;
