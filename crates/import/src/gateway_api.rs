//! Converts the Gateway API's resources.

use crate::field::Field;
use crate::options::Options;
use crate::output::Output;

pub(crate) fn convert(_documents: &[Field<'_>], _options: &Options, _output: &mut Output) {}
