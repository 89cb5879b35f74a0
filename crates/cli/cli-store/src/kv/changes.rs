//! The commands that show, make and undo changes to applications' keys.

pub(super) mod apply;
mod busy_keys;
mod delivery;
mod difference;
pub(super) mod erase;
pub(super) mod history;
mod input;
mod interaction;
mod message;
mod missing;
mod plan;
pub(super) mod restore;
mod selection;
mod time;
