//! What `skein run` and its node share: their protocol, and finding who owns a local socket.
