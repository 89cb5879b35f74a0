//! Identities of a mesh with the built-in CA: SPIFFE ids, join tokens, the CA, key rotation, and
//! the credentials that a node or a login keeps on disk.
//!
//! The records here are the values that `node` keeps in the store. They do no I/O and take the time
//! as an argument, in Unix seconds.

mod announcement;
mod ca;
mod certificate;
pub mod client;
mod clock;
mod credentials;
mod directory;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod gossip;
mod id;
mod key;
mod provisioning;
mod record;
pub mod record_key;
mod recovery;
mod removals;
mod rotation;
mod schedule;
mod service;
#[cfg(test)]
mod testing;
mod token;
mod token_record;
mod trust;

pub use announcement::{Announcement, Restoration};
pub use ca::{
    AnchorRecord, CERTIFICATE_TTL_DEFAULT, CERTIFICATE_TTL_MAX, CERTIFICATE_TTL_MIN, CaError,
    CaKeys, CaRecord, ServiceSubject, Subject,
};
pub use certificate::{BACKDATE_SECONDS, Certificate, InvalidCertificate};
pub use clock::unix_now;
pub use credentials::{Credentials, Profile, RenewalError};
pub use directory::{CredentialsDir, DirectoryError};
pub use gossip::{GossipKeys, GossipRecord, SecretKey};
pub use id::{IdentityId, ParseError, Role, SpiffeId, TokenId, TrustDomain};
pub use key::{Fingerprint, InvalidKey, KeyPair, Proof, PublicKey};
pub use provisioning::{Provisioned, ProvisioningOptions};
pub use record::{Addresses, IdentityRecord, Labels};
pub use recovery::{ParseRecoveryKeyError, RecoveryKey, RecoveryPublicKey};
pub use removals::{REMOVAL_DELAY_MAX, Removal, Removals};
pub use rotation::{Pace, Rotation, Stage};
pub use schedule::RenewalSchedule;
pub use service::{ServiceCredentials, UnusableCertificate};
pub use token::{FoundingPlan, ParseTokenError, PlannedToken, Provisioning, Token, TokenSecret};
pub use token_record::{TOKEN_TTL_DEFAULT, TokenGrant, TokenRecord, TokenState};
pub use trust::{InvalidTrust, Listing, Server, Trust, UntrustedServer};
