//! The replicated lease clock, which only the leader advances.

pub(crate) mod clock;
mod provisional;
pub(crate) mod stopwatch;
#[cfg(test)]
mod tests;
