//! Hot reload of a value that is built from files.
//!
//! The active value stays until the files contain a different valid one. An error is reported only
//! if the next reload hits it again, because a certificate and its key are two files that are
//! replaced one after the other. The caller decides when to reload.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use crate::source::LoadError;

/// A set of files and the way to build a value from them.
pub(crate) trait Source {
    /// The raw contents of the files.
    type Contents: PartialEq;
    /// The value built from the contents.
    type Loaded;

    /// Reads the files.
    fn read(&self) -> Result<Self::Contents, LoadError>;
    /// Validates `contents` and builds the value. `before` is the active contents and value.
    fn build(
        &self,
        contents: &Self::Contents,
        before: Option<(&Self::Contents, &Self::Loaded)>,
    ) -> Result<Self::Loaded, LoadError>;
    /// Why a part of the value is missing or out of date, if one is.
    fn partial_error(_: &Self::Loaded) -> Option<LoadError> {
        None
    }
    /// The names of the files that a reload has changed, or of all if they are few, for the log.
    fn describe(&self, before: &Self::Contents, after: &Self::Contents) -> String;
}

/// A value that can be reloaded from its source.
pub(crate) struct Reloadable<S: Source> {
    pub(crate) source: S,
    state: Mutex<State<S>>,
}

struct State<S: Source> {
    loaded: Arc<S::Loaded>,
    contents: Arc<S::Contents>,
    /// The error of the last reload, if it failed.
    last_error: Option<LoadError>,
    /// The error that two consecutive reloads hit.
    reported_error: Option<LoadError>,
    reloads: u64,
}

impl<S: Source> Reloadable<S> {
    /// Performs the initial load.
    pub(crate) fn load(source: S) -> Result<Self, LoadError> {
        Self::load_after(source, None)
    }

    /// Like [`load`](Self::load), but passes the active value on to the new source.
    pub(crate) fn reconfigure(&self, source: S) -> Result<Self, LoadError> {
        let (known, active) = {
            let state = self.state();
            (Arc::clone(&state.contents), Arc::clone(&state.loaded))
        };
        Self::load_after(source, Some((&known, &active)))
    }

    fn load_after(
        source: S,
        before: Option<(&S::Contents, &S::Loaded)>,
    ) -> Result<Self, LoadError> {
        let contents = source.read()?;
        let loaded = source.build(&contents, before)?;
        let error = S::partial_error(&loaded);
        let state = State {
            loaded: Arc::new(loaded),
            contents: Arc::new(contents),
            last_error: error.clone(),
            reported_error: error,
            reloads: 0,
        };
        Ok(Self {
            source,
            state: Mutex::new(state),
        })
    }

    /// The active value.
    pub(crate) fn current(&self) -> Arc<S::Loaded> {
        Arc::clone(&self.state().loaded)
    }

    /// The number of successful reloads, and the error if the files on disk are rejected.
    pub(crate) fn reload_status(&self) -> (u64, Option<LoadError>) {
        let state = self.state();
        (state.reloads, state.reported_error.clone())
    }

    /// Rereads the files and applies them if they changed and are valid.
    pub(crate) fn reload(&self) {
        // Handshakes take this lock, so it is not held while files are read and validated.
        let (known, active) = {
            let state = self.state();
            (Arc::clone(&state.contents), Arc::clone(&state.loaded))
        };
        let loaded = self.source.read().and_then(|read| {
            if read == *known {
                return Ok(None);
            }
            let loaded = self.source.build(&read, Some((&known, &active)))?;
            Ok(Some((read, loaded)))
        });
        let mut state = self.state();
        let is_changed = matches!(loaded, Ok(Some(_)));
        let error = match loaded {
            Ok(changed) => {
                if let Some((contents, loaded)) = changed {
                    (state.contents, state.loaded) = (Arc::new(contents), Arc::new(loaded));
                }
                S::partial_error(&state.loaded)
            }
            Err(error) => Some(error),
        };
        match &error {
            None if is_changed => {
                state.reloads += 1;
                let files = self.source.describe(&known, &state.contents);
                tracing::info!(files, "reloaded TLS certificates");
            }
            Some(it) if state.last_error == error && state.reported_error != error => {
                tracing::error!(error = %it, "failed to reload TLS certificates; the previous ones stay active");
                state.reported_error = error.clone();
            }
            _ => {}
        }
        if error.is_none() {
            state.reported_error = None;
        }
        state.last_error = error;
    }

    fn state(&self) -> MutexGuard<'_, State<S>> {
        self.state.lock()
    }
}
