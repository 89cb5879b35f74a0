//! Config history, rollback and staged roll-outs.

mod commands;
mod git;
mod history;
mod impact;
mod not_judged;
mod opened_access;
mod own_checks;
mod pipelines;
mod protections;
mod rollouts;
mod safety;
mod settings;
mod teams;
