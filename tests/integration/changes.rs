//! Config history, rollback and staged roll-outs.

mod commands;
mod git;
mod history;
mod impact;
mod opened_access;
mod not_judged;
mod own_checks;
mod rollouts;
mod safety;
mod settings;
mod teams;
