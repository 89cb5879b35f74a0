//! Parsing of X.509 certificates: subject, validity period and the XFCC header element.

pub(crate) mod certificate;
pub(crate) mod subject;
pub(crate) mod validity;
pub(crate) mod xfcc;
