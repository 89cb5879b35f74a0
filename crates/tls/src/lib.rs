//! TLS for every plane: certificates from files, checked, reloaded while running; both ends of a
//! connection.
//!
//! Owns everything that names rustls, whose types appear in no public signature. Never decides who
//! may connect to what, and knows no protocol above TLS but the names that ALPN has for them.

mod admission;
mod advice;
mod breach;
mod calling;
mod certificate;
mod client;
mod client_identity;
mod credentials;
mod files;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod handshakes;
mod identity;
mod listening;
mod material;
mod names;
mod pem_blocks;
mod pem_contents;
mod pinned;
mod reload;
mod said;
mod server;
mod session;
mod subject;
mod trust;
mod validity;
mod version;
mod warning_limit;

pub use admission::Admission;
pub use breach::{Breach, BreachClass};
pub use calling::{Calling, CallingTerms};
pub use client::{ClientStream, Dialer};
pub use client_identity::ClientIdentity;
pub use credentials::{Credentials, LOOK_EVERY, Standing, Use};
pub use files::{Fault, Files, Named};
pub use identity::said;
pub use listening::{ClientTerms, Expiry, ListenerTerms, Listening};
pub use material::{check_ca, check_pair, check_valid_at};
pub use said::was_refused;
pub use server::ServerStream;
pub use session::Session;
pub use validity::date;
pub use version::Version;
