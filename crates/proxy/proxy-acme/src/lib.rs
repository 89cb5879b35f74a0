//! Obtains certificates for the proxy's listeners: from an ACME CA (RFC 8555), or from the mesh's
//! internal root.
//!
//! The crate keeps no state and does not respond to challenges. The caller stores accounts and
//! orders, and distributes each challenge between [`Order::challenge`] and [`Order::validate`].
//! Times are seconds since the Unix epoch.

mod account;
mod certificate;
mod challenge;
mod error;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod internal;
mod order;
mod registration;
mod renewal_info;
mod retry;
mod schedule;
mod transport;

pub use account::{Account, Directory};
pub use certificate::{Certificate, CertificateKey, Validity};
pub use challenge::Challenge;
pub use error::{Error, ErrorKind, LimitScope};
pub use instant_acme::OrderStatus;
pub use internal::InternalRoot;
pub use order::{Method, Order};
pub use registration::ExternalAccount;
pub use renewal_info::{RenewalInfo, RenewalInfoClient};
pub use schedule::{pause_length, renewal_time, retry_delay};
