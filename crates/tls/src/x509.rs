//! Parsing of X.509 certificates: subject, validity period and peer identity.

pub(crate) mod certificate;
pub(crate) mod subject;
pub(crate) mod validity;
pub(crate) mod xfcc;
