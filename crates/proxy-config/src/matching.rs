//! Route matching: the conditions of a route, and the index that finds the first matching route.

pub(crate) mod bucket;
pub(crate) mod compile;
pub(crate) mod conditions;
pub(crate) mod headers;
pub(crate) mod patterns;
pub(crate) mod spec;
pub(crate) mod table;
pub(crate) mod validate;
pub(crate) mod value;
pub(crate) mod value_index;
