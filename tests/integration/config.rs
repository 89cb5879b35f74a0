//! Config changes, from the command line to the proxies.

mod apply;
mod churn;
mod habits;
mod settings;
