//! The stages from text to the config that a node runs: parse, link and compile.

pub(crate) mod assemble;
pub(crate) mod clusters;
pub(crate) mod compile;
pub(crate) mod diff;
pub(crate) mod link;
pub(crate) mod parse;
pub(crate) mod schema;
pub(crate) mod set;
pub(crate) mod since;
