//! CIDR ranges.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;

use super::{ValueError, text_form};

/// A CIDR range such as `10.0.0.0/8`, or a single address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Network(IpNet);

impl Network {
    /// The first address of the range.
    pub fn first_address(&self) -> IpAddr {
        self.0.network()
    }

    /// The number of leading bits that its addresses share.
    pub fn prefix_len(&self) -> u8 {
        self.0.prefix_len()
    }

    /// Whether the range contains an address. An IPv4-mapped IPv6 address counts as IPv4.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(&address.to_canonical())
    }
}

impl FromStr for Network {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let (address, bits) = match text.split_once('/') {
            Some((address, bits)) => (address, Some(bits)),
            None => (text, None),
        };
        let error = |remedy: &str| ValueError(format!("{text:?} is not a CIDR range; {remedy}"));
        let default_remedy = "write 10.0.0.0/8, fd00::/8 or a single address";
        let first: IpAddr = address.parse().map_err(|_| error(default_remedy))?;
        let first = first.to_canonical();
        let range = match bits {
            None => IpNet::from(first),
            Some(digits) => {
                let plain = digits.bytes().all(|byte| byte.is_ascii_digit());
                let bits = digits.parse().ok().filter(|_| plain);
                bits.and_then(|bits| IpNet::new(first, bits).ok())
                    .ok_or_else(|| error(default_remedy))?
            }
        };
        if range.network() != first {
            let (start, truncated) = (range.network(), range.trunc());
            return Err(error(&format!(
                "the range starts at {start}: write {truncated}"
            )));
        }
        Ok(Self(range))
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.prefix_len() == self.0.max_prefix_len() {
            true => self.0.addr().fmt(f),
            false => self.0.fmt(f),
        }
    }
}

text_form!(
    Network,
    "A CIDR range such as 10.0.0.0/8, or a single address.",
    "^[0-9a-fA-F.:]+(/[0-9]+)?$"
);

/// Several ranges, for lookups in logarithmic time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkSet(Box<[Network]>);

impl NetworkSet {
    /// The ranges, in ascending order.
    pub fn networks(&self) -> &[Network] {
        &self.0
    }

    /// The union of these ranges.
    pub fn new(networks: &[Network]) -> Self {
        let mut sorted = networks.to_vec();
        sorted.sort_by_key(|range| (range.0.network(), range.0.prefix_len()));
        // Two ranges are either disjoint or nested.
        sorted.dedup_by(|next, kept| kept.0.contains(&next.0));
        Self(sorted.into())
    }

    /// Whether each range of `other` lies within one of these.
    pub fn covers(&self, other: &Self) -> bool {
        other.0.iter().all(|theirs| {
            self.find(theirs.first_address())
                .is_some_and(|ours| ours.0.contains(&theirs.0))
        })
    }

    /// Whether any range contains an address.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.find(address).is_some()
    }

    /// The range that contains an address.
    pub fn find(&self, address: IpAddr) -> Option<&Network> {
        let address = address.to_canonical();
        let after = self.0.partition_point(|range| range.0.network() <= address);
        self.0[..after].last().filter(|it| it.contains(address))
    }
}

/// Abbreviates a long list, except with `{:#}`.
impl fmt::Display for NetworkSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const LISTED_MAX: usize = 4;
        let count = if f.alternate() {
            usize::MAX
        } else {
            LISTED_MAX
        };
        let listed: Vec<_> = self.0.iter().take(count).map(Network::to_string).collect();
        f.write_str(&listed.join(" "))?;
        match self.0.len().saturating_sub(count) {
            0 => Ok(()),
            more => write!(f, " and {more} more"),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    /// Few enough addresses of both families that ranges overlap.
    fn address() -> impl Strategy<Value = IpAddr> {
        prop_oneof![
            any::<u8>().prop_map(|byte| IpAddr::from([byte, 0, 0, 1])),
            any::<u8>().prop_map(|byte| IpAddr::from([u16::from(byte) << 8, 0, 0, 0, 0, 0, 0, 1])),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn a_set_contains_what_any_of_its_ranges_contains(
            ranges in prop::collection::vec((address(), 0..=8_u8), 0..12),
            address in address(),
        ) {
            let range = |&(first, bits)| Network(IpNet::new(first, bits).unwrap().trunc());
            let ranges: Vec<_> = ranges.iter().map(range).collect();
            let expected = ranges.iter().any(|range| range.contains(address));
            prop_assert_eq!(NetworkSet::new(&ranges).contains(address), expected);
        }
    }

    #[test]
    fn ranges_contain_the_addresses_with_their_prefix() {
        for (range, inside, outside) in [
            ("10.0.0.0/8", "10.255.0.1", "11.0.0.0"),
            ("10.0.0.0/8", "::ffff:10.1.2.3", "::a00:1"),
            ("0.0.0.0/0", "192.0.2.1", "::1"),
            ("::/0", "2001:db8::1", "192.0.2.1"),
            ("192.0.2.128/25", "192.0.2.129", "192.0.2.127"),
            ("192.0.2.7", "192.0.2.7", "192.0.2.6"),
            ("fd00::/8", "fdff::1", "fe00::"),
            ("fd00::1", "fd00::1", "fd00::2"),
        ] {
            let network: Network = range.parse().unwrap();
            assert!(
                network.contains(inside.parse().unwrap()),
                "{range} {inside}"
            );
            assert!(
                !network.contains(outside.parse().unwrap()),
                "{range} {outside}"
            );
            assert_eq!(network.to_string(), range);
        }
        for bad in [
            "",
            "10.0.0.0/33",
            "10.0.0.0/",
            "10.0.0.0/+8",
            "::/129",
            "a/8",
            "10.0.0.1/8",
        ] {
            assert!(bad.parse::<Network>().is_err(), "{bad}");
        }
        let error = "10.0.0.1/8".parse::<Network>().unwrap_err().to_string();
        assert!(
            error.ends_with("the range starts at 10.0.0.0: write 10.0.0.0/8"),
            "{error}"
        );
    }
}
