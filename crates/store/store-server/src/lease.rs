//! The replicated lease clock, which only the leader advances.

pub(crate) mod clock;
pub(crate) mod provisional;
pub(crate) mod stopwatch;
#[cfg(test)]
mod tests;
