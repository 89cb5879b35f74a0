//! The keys below a prefix, as one document.
//!
//! HTTP renders documents, `guard` refuses the writes that would break those of Services, and
//! `failures` lists those that are broken. [`Document::render`] decides for all three.

pub(crate) mod check;
pub(crate) mod failures;
pub(crate) mod guard;
mod shape;

pub(crate) use self::shape::{Defect, Document, size_of_key};

#[cfg(test)]
mod tests;
