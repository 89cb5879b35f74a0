//! What is made of files, in force and on disk.
//!
//! Owns the rule of replacing it: what stands stays until the files have something else that can be
//! used; what cannot is told once it is no better at a second look, for a certificate and its key
//! are two files, and one of them comes first. Never decides when to look.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::source::LoadError;

/// Where something comes from.
pub(crate) trait Source {
    /// What the files hold.
    type Contents: PartialEq;
    /// What is made of it.
    type Loaded;

    /// Reads the files.
    fn read(&self) -> Result<Self::Contents, LoadError>;
    /// Checks what was read, and makes of it what comes into force. `before`: what is in force.
    fn build(
        &self,
        contents: &Self::Contents,
        before: Option<(&Self::Contents, &Self::Loaded)>,
    ) -> Result<Self::Loaded, LoadError>;
    /// The names of the files, for a line in the log.
    fn describe(&self) -> String;
}

/// What is in force.
pub(crate) struct Reloadable<S: Source> {
    pub(crate) source: S,
    state: Mutex<State<S>>,
}

struct State<S: Source> {
    loaded: Arc<S::Loaded>,
    contents: Arc<S::Contents>,
    /// Why the files were no good at the last look, if so...
    last_error: Option<LoadError>,
    /// ...and at the one before too.
    reported_error: Option<LoadError>,
    reloads: u64,
}

impl<S: Source> Reloadable<S> {
    /// Reads and makes it for the first time.
    pub(crate) fn load(source: S) -> Result<Self, LoadError> {
        Self::load_after(source, None)
    }

    /// As [`load`](Self::load), after what is in force here.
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
        let made = source.build(&contents, before)?;
        let state = State {
            loaded: Arc::new(made),
            contents: Arc::new(contents),
            last_error: None,
            reported_error: None,
            reloads: 0,
        };
        Ok(Self {
            source,
            state: Mutex::new(state),
        })
    }

    /// What is in force.
    pub(crate) fn current(&self) -> Arc<S::Loaded> {
        Arc::clone(&self.state().loaded)
    }

    /// How often new files came into force, and why those on disk are not, if so.
    pub(crate) fn reload_status(&self) -> (u64, Option<LoadError>) {
        let state = self.state();
        (state.reloads, state.reported_error.clone())
    }

    /// Looks at the files once.
    pub(crate) fn reload(&self) {
        // The lock is not held while files are read and certificates checked: handshakes take it.
        let (known, active) = {
            let state = self.state();
            (Arc::clone(&state.contents), Arc::clone(&state.loaded))
        };
        let made = self.source.read().and_then(|read| {
            if read == *known {
                return Ok(None);
            }
            let made = self.source.build(&read, Some((&known, &active)))?;
            Ok(Some((read, made)))
        });
        let mut state = self.state();
        match made {
            Ok(None) => state.clear_errors(),
            Ok(Some((contents, made))) => {
                state.loaded = Arc::new(made);
                state.contents = Arc::new(contents);
                state.reloads += 1;
                state.clear_errors();
                tracing::info!(
                    files = self.source.describe(),
                    "new certificates are in force"
                );
            }
            Err(error) => {
                let again = state.last_error.as_ref() == Some(&error);
                if again && state.reported_error.as_ref() != Some(&error) {
                    tracing::error!(fault = %error, "the new certificates cannot be used; the old ones stay in force");
                    state.reported_error = Some(error.clone());
                }
                state.last_error = Some(error);
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, State<S>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<S: Source> State<S> {
    fn clear_errors(&mut self) {
        self.last_error = None;
        self.reported_error = None;
    }
}
