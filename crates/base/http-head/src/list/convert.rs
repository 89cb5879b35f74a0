//! The standard traits, and conversions for libraries that need a `HeaderMap`.

use std::fmt;
use std::ops::Index;

use http::HeaderMap;

use super::{HeaderList, Iter};
use crate::name::{Key, Name, ValidName};
use crate::value::{ValidValue, Value};

impl<'a> IntoIterator for &'a HeaderList {
    type Item = (Name<'a>, Value<'a>);
    type IntoIter = Iter<'a>;

    #[inline]
    fn into_iter(self) -> Iter<'a> {
        self.iter()
    }
}

impl<N: ValidName, V: ValidValue> FromIterator<(N, V)> for HeaderList {
    fn from_iter<I: IntoIterator<Item = (N, V)>>(fields: I) -> Self {
        let mut list = Self::new();
        for (name, value) in fields {
            list.append(name, value);
        }
        list
    }
}

impl HeaderList {
    /// `None` if there are more fields than a map can hold.
    pub fn to_http(&self) -> Option<HeaderMap> {
        let mut map = HeaderMap::try_with_capacity(self.len()).ok()?;
        for (name, value) in self {
            map.try_append(name.to_http(), value.to_http()).ok()?;
        }
        Some(map)
    }
}

/// The first value of a name. Panics unless there is one and it is UTF-8, so it is meant for tests.
impl<K: Key> Index<K> for HeaderList {
    type Output = str;

    fn index(&self, name: K) -> &str {
        let value = self.get(name).expect("the field exists");
        str::from_utf8(value.bytes).expect("the value is UTF-8")
    }
}

impl PartialEq for HeaderList {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other)
    }
}

impl Eq for HeaderList {}

impl fmt::Debug for HeaderList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}
