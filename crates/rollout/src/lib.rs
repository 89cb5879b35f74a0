//! The decisions of a staged roll-out, as a pure state machine.
