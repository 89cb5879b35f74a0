//! Config history, rollback and staged roll-outs.

mod commands;
mod history;
mod rollouts;
mod safety;
