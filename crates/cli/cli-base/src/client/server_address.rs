//! The value of `--server`: a server's client address, whose port is optional.

use std::str::FromStr;

use model::{Host, HostPort, ParseAddressError};

const CLIENT_PORT: u16 = 2379;

/// `HOST[:PORT]`, also as an `https` URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerAddress(HostPort);

impl ServerAddress {
    pub fn all(given: &[Self]) -> Vec<HostPort> {
        given.iter().map(|it| it.0.clone()).collect()
    }
}

impl FromStr for ServerAddress {
    type Err = ParseAddressError;

    fn from_str(text: &str) -> Result<Self, ParseAddressError> {
        let text = text
            .trim()
            .trim_start_matches("https://")
            .trim_end_matches('/');
        let host = text.parse::<Host>().map(|host| host.with_port(CLIENT_PORT));
        host.or_else(|_| text.parse()).map(Self)
    }
}
