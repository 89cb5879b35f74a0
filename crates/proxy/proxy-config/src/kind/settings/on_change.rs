//! What a change of Settings does to running instances.

use std::borrow::Cow;
use std::fmt;

use proxy_syntax::decode::Keyword;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

/// What a change does to running instances.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum OnChange {
    /// They restart, one at a time.
    #[default]
    Restart,
    /// Their files are replaced, and they receive this signal.
    Signal(ReloadSignal),
    /// Their files are replaced.
    None,
}

/// A signal that makes an application read its files again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "UPPERCASE")]
pub enum ReloadSignal {
    /// `SIGHUP`.
    #[serde(alias = "SIGHUP")]
    Hup,
    /// `SIGUSR1`.
    #[serde(alias = "SIGUSR1")]
    Usr1,
    /// `SIGUSR2`.
    #[serde(alias = "SIGUSR2")]
    Usr2,
    /// `SIGWINCH`.
    #[serde(alias = "SIGWINCH")]
    Winch,
}

impl ReloadSignal {
    /// The name without `SIG`, such as `HUP`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Hup => "HUP",
            Self::Usr1 => "USR1",
            Self::Usr2 => "USR2",
            Self::Winch => "WINCH",
        }
    }
}

/// A reaction without a signal.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum OnChangeMode {
    /// Instances restart one at a time across the mesh, each drained first.
    Restart,
    /// Files are replaced at once. Variables change at the next start.
    None,
}

/// Replaces the files at once, and then signals each instance. Variables change at the next start.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct OnChangeSignal {
    /// The signal.
    signal: ReloadSignal,
}

impl<'de> Deserialize<'de> for OnChange {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        const FORMS: &str = "`restart`, `none` or `{ signal: HUP }`";

        struct ShortOrLong {
            is_lenient: bool,
        }

        impl<'de> Visitor<'de> for ShortOrLong {
            type Value = OnChange;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(FORMS)
            }

            fn visit_str<E: Error>(self, word: &str) -> Result<OnChange, E> {
                match OnChangeMode::deserialize(Keyword::<E>::new(word, self.is_lenient)) {
                    Ok(OnChangeMode::Restart) => Ok(OnChange::Restart),
                    Ok(OnChangeMode::None) => Ok(OnChange::None),
                    Err(_) => Err(E::custom(format_args!(
                        "unknown value `{word}`; use {FORMS}"
                    ))),
                }
            }

            fn visit_map<A: MapAccess<'de>>(self, input: A) -> Result<OnChange, A::Error> {
                let long = OnChangeSignal::deserialize(MapAccessDeserializer::new(input))?;
                Ok(OnChange::Signal(long.signal))
            }
        }

        let is_lenient = input.is_human_readable();
        input.deserialize_any(ShortOrLong { is_lenient })
    }
}

impl JsonSchema for OnChange {
    fn schema_name() -> Cow<'static, str> {
        "OnChange".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "description": "What a change does to running instances.",
            "anyOf": [
                generator.subschema_for::<OnChangeMode>(),
                generator.subschema_for::<OnChangeSignal>(),
            ],
        })
    }
}
