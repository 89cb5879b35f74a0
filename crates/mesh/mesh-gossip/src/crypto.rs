//! Encryption under the gossip key: the key ring, sealed datagrams and envelopes, and replay
//! protection.

pub(crate) mod datagram;
pub(crate) mod envelope;
pub(crate) mod keys;
pub(crate) mod replay;
