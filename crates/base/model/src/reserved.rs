//! The key prefixes that Skein reserves in the store.

/// Every write below this prefix goes through admission, regardless of the caller, unless it is
/// below [`SERVICE_KEYS_PREFIX`].
pub const RESERVED_PREFIX: &str = "/skein/";

/// The keys of services: `/skein/keys/<namespace>/<service>/`. They are written like any
/// application's, without admission.
pub const SERVICE_KEYS_PREFIX: &str = "/skein/keys/";

/// The role that mirrors a Service's `keys.prefix`: `skein-service-prefix/<namespace>/<service>`.
pub const SERVICE_PREFIX_ROLE: &str = "skein-service-prefix/";

/// Config resources: `/skein/config/<namespace>/<kind>/<name>`, canonical JSON.
pub const CONFIG_PREFIX: &str = "/skein/config/";

/// Registered endpoints: `/skein/endpoints/<namespace>/<service>/<id>`.
pub const ENDPOINT_PREFIX: &str = "/skein/endpoints/";

/// The chunks of plugins' modules: `/skein/modules/<namespace>/<sha256>/<index>`.
pub const MODULE_PREFIX: &str = "/skein/modules/";

/// The alarms that an operator has raised.
pub const ALARM_PREFIX: &str = "/skein/alarms/";

/// Records that only Skein itself writes: identities, tokens, CAs and managed certificates.
pub const INTERNAL_PREFIX: &str = "/skein/internal/";

/// The `KeyPolicy` resources are stored below this.
pub const KEY_POLICY_PREFIX: &str = "/skein/config/default/KeyPolicy/";

/// Whether a key holds an application's data, and not Skein's own.
pub fn is_application_key(key: &[u8]) -> bool {
    !key.starts_with(RESERVED_PREFIX.as_bytes()) || key.starts_with(SERVICE_KEYS_PREFIX.as_bytes())
}
