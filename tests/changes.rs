//! Config history, rollback and staged roll-outs.

mod history;
mod rollouts;
mod safety;
