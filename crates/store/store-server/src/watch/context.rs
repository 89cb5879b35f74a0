//! The handles that all watch sessions of a node share.

use std::sync::Arc;

use super::hub::WatchHub;
use crate::limits::Limits;
use crate::read::Reader;
use crate::request::header::HeaderBuilder;

pub(crate) struct WatchContext {
    pub(crate) hub: Arc<WatchHub>,
    /// Used to catch up with the leader before a watch starts. `None` in unit tests.
    pub(crate) reader: Option<Reader>,
    pub(crate) headers: HeaderBuilder,
    pub(crate) limits: Limits,
}
