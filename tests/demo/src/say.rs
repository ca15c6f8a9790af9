//! Writes the demo's output to stdout.

use std::io::{self, Write};

/// Prints a line and flushes it.
pub(crate) fn line(text: &str) {
    let mut out = io::stdout().lock();
    // A closed pipe must not affect the demo's result.
    let _written = writeln!(out, "{text}").and_then(|()| out.flush());
}

/// Prints a numbered section heading.
pub(crate) fn act(number: usize, title: &str) {
    line(&format!("\n{number}. {title}"));
}
