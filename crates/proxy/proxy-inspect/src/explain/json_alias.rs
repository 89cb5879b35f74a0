//! Fields of `skein explain --output json` that have two names.
//!
//! Such a field is written under both its documented name and the name that version 0.1 used. It is
//! read from the old name, which nodes of every version send. Use a module of this file as
//! `#[serde(flatten, with = "json_alias::NAME")]`.

macro_rules! aliases {
    ($($name:ident = $legacy:ident,)*) => {$(
        pub(crate) mod $name {
            use serde::ser::SerializeMap;
            use serde::{Deserialize, Deserializer, Serialize, Serializer};

            pub(crate) fn serialize<T, S>(value: &T, out: S) -> Result<S::Ok, S::Error>
            where
                T: Serialize,
                S: Serializer,
            {
                let mut map = out.serialize_map(Some(2))?;
                map.serialize_entry(stringify!($legacy), value)?;
                map.serialize_entry(stringify!($name), value)?;
                map.end()
            }

            pub(crate) fn deserialize<'de, T, D>(input: D) -> Result<T, D::Error>
            where
                T: Deserialize<'de> + Default,
                D: Deserializer<'de>,
            {
                #[derive(Deserialize)]
                struct Legacy<T> {
                    $legacy: Option<T>,
                }
                Ok(Legacy::deserialize(input)?.$legacy.unwrap_or_default())
            }
        }
    )*};
}

aliases! {
    connect_backoff = passed_by,
    omitted_routes = untold,
    outside_subset = left_out,
    panic_mode = panics,
    reason = why,
    remaining = left,
    slow_start_percent = starting,
    source = given_by,
    total_weight = of,
}
