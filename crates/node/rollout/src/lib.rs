//! The decisions of a staged roll-out, as a pure state machine.
//!
//! A [`Rollout`] is the whole durable state, and lives in the store. Operators change it with
//! [`Rollout::command`], and the leader with [`Controller::step`]. The controller holds only
//! measurements, which a new leader takes again. Time is an argument, and there is no I/O.
//!
//! ```text
//!             ┌─── next stage ───┐
//!             ▼                  │
//! staged ─► Preparing ───────► Baking ─► AwaitingConfirmation ─► Completed
//!             ▲ ▼               ▲ ▼      (with a deadline only)
//!             └──── Paused ─────┘        any active state ─► Reverted, Aborted
//! ```
//!
//! A completed roll-out is then watched with [`Controller::watch`], and may still be reverted.
//! [`CallLog`] applies the same test of errors to a deploy.

mod attribution;
mod baseline;
mod clock;
mod command;
mod controller;
mod coverage;
mod evidence;
mod field;
mod history;
mod judge;
mod latency;
mod observation;
mod overtaking;
mod plan;
mod policy;
mod rate;
mod record;
mod scope;
mod series;
mod stage;
mod text;
mod traffic;
mod watch;

pub use clock::Now;
pub use command::{Command, CommandError};
pub use controller::Controller;
pub use field::{Exercise, Field};
pub use judge::deploy::{CallLog, Control, Reading};
pub use latency::Latency;
pub use observation::{Checks, Ejection, Endpoints, Instance, InstanceState, Node, Report};
pub use policy::{LowTraffic, Policy, Selector, StageRule, StageSize, Thresholds};
pub use record::{Action, Audience, Change, LateHarm, Rollout, State};
pub use scope::{Accepted, Affected, NodeSet, Suspects};
pub use series::{Flow, Series};
pub use stage::{Figures, Reference, Stage, StageState};
pub use traffic::{Counts, Interval};
