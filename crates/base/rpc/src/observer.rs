//! Lets a port's outermost handler learn what the layers below it find out about a call.

use std::any::Any;
use std::sync::Arc;

use bytes::Bytes;
use tonic::Status;
use tonic::codegen::http::Extensions;

/// The observer of one call, as it is stored in the call's extensions.
pub type Observer = Arc<dyn CallObserver>;

/// Receives the events of one call. No method may block.
pub trait CallObserver: Send + Sync {
    /// The client's certificate belongs to the identity `name`.
    fn identity(&self, name: &str);
    /// The call runs as the user `name`.
    fn user(&self, name: &str);
    /// A guard has rejected the call. Returns whether the request should still be read and reported.
    fn rejected(&self, status: &Status) -> bool;
    /// The call's only request message has arrived.
    fn request(&self, encoded: &Bytes);
    /// A unary method has succeeded.
    fn response(&self, message: &dyn Any);
    /// A response stream has failed, or only the part of it that concerns `subject`.
    fn stream_error(&self, status: &Status, subject: Option<&dyn Any>);
}

/// The observer in the extensions of a call.
pub fn observer(extensions: &Extensions) -> Option<&Observer> {
    extensions.get()
}
