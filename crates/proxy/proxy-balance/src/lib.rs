//! Load balancing: picks the endpoint of a cluster for the next request.
//!
//! Contains the algorithms, the set of eligible endpoints ([`Eligible`]) and outlier ejection
//! ([`Outliers`]). It does no I/O: load, time, randomness and health are arguments. Health only
//! removes endpoints from the set, never adds any.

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
mod selection;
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
