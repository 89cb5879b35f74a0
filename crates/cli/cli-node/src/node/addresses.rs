//! Parses lists of addresses in the flags and config file of `skein node`.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use model::{HostPort, ParseAddressError};
use node_base::options::addresses::PortFlags;
use serde::Deserialize;
use serde::de::{self, Deserializer, SeqAccess, Visitor};

/// One or more addresses, separated by commas. The config file also accepts a YAML list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AddressList(Vec<HostPort>);

/// Combines the listen and advertise flags of one port.
pub(super) fn port(listen: Option<&AddressList>, advertise: Option<&HostPort>) -> PortFlags {
    PortFlags {
        listen: listen.map(|list| list.0.clone()).unwrap_or_default(),
        advertise: advertise.cloned(),
    }
}

impl From<SocketAddr> for AddressList {
    fn from(address: SocketAddr) -> Self {
        Self(vec![address.into()])
    }
}

impl FromStr for AddressList {
    type Err = ParseAddressError;

    fn from_str(text: &str) -> Result<Self, ParseAddressError> {
        let parse = |address: &str| match address.trim() {
            port if port.starts_with(':') => format!("0.0.0.0{port}").parse(),
            address => address.parse(),
        };
        text.split(',')
            .map(parse)
            .collect::<Result<_, _>>()
            .map(Self)
    }
}

impl<'de> Deserialize<'de> for AddressList {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_any(ListVisitor)
    }
}

struct ListVisitor;

impl<'de> Visitor<'de> for ListVisitor {
    type Value = AddressList;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HOST:PORT, or a list of them")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<AddressList, E> {
        text.parse().map_err(E::custom)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<AddressList, A::Error> {
        let mut all = Vec::new();
        while let Some(AddressList(addresses)) = items.next_element()? {
            all.extend(addresses);
        }
        Ok(AddressList(all))
    }
}

/// Reads a key of the config file that is a YAML list, or a string separated by commas like its flag.
pub(super) fn list<'de, D, T>(input: D) -> Result<Vec<T>, D::Error>
where
    D: Deserializer<'de>,
    T: FromStr<Err: fmt::Display>,
{
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected an address, or a list of them")]
    enum Value {
        One(String),
        Many(Vec<String>),
    }
    let items = match Option::<Value>::deserialize(input)? {
        Some(Value::One(item)) => vec![item],
        Some(Value::Many(items)) => items,
        None => Vec::new(),
    };
    let words = items.iter().flat_map(|item| item.split(','));
    words
        .map(|word| word.trim().parse().map_err(de::Error::custom))
        .collect()
}
