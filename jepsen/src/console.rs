//! Progress and result lines on stdout.

use std::io::Write;

/// Prints a line, ignoring a closed stdout.
pub(crate) fn print_line(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

/// Prints a sweep's progress after every 5 percent.
pub(crate) fn print_progress(done: usize, all: usize, broken: usize) {
    if done < all && done.is_multiple_of(all.div_ceil(20)) {
        print_line(&format!(
            "{done} of {all} tested, {broken} violated a guarantee"
        ));
    }
}
