//! Builds protobuf messages whose structs are non-exhaustive, such as those of `envoy-types`.

/// A struct expression for a non-exhaustive type. The other fields have their defaults.
#[macro_export]
macro_rules! message {
    ($($name:ident)::+ { $($field:ident $(: $value:expr)?),* $(,)? }) => {{
        let mut message = $($name)::+::default();
        $(message.$field = $crate::message!(@value $field $(, $value)?);)*
        message
    }};
    (@value $field:ident) => { $field };
    (@value $field:ident, $value:expr) => { $value };
}
