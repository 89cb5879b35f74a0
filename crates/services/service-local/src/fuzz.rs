//! Fuzz targets: nothing sent to the service socket may cause a panic. Not part of the product.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::channel::take_message;
use crate::protocol::{NodeMessage, RunMessage};

type Target = fn(&[u8]);

/// The targets by name.
pub const TARGETS: &[(&str, Target)] = &[("service_session", session)];

fn session(bytes: &[u8]) {
    round_trip::<RunMessage>(bytes);
    round_trip::<NodeMessage>(bytes);
}

fn round_trip<M: Serialize + DeserializeOwned + PartialEq>(bytes: &[u8]) {
    let mut buffer = bytes.to_vec();
    while let Ok(Some(message)) = take_message::<M>(&mut buffer, bytes.len()) {
        let encoded = serde_json::to_vec(&message).expect("a decoded message can be encoded");
        assert!(serde_json::from_slice::<M>(&encoded).is_ok_and(|decoded| decoded == message));
    }
}
