//! The only way to standard output.

use std::io::{self, Write};

/// Prints a text and a line break.
pub(crate) fn line(text: &str) {
    let mut out = io::stdout().lock();
    // A reader that went away does not change what is found out.
    let _written = writeln!(out, "{text}").and_then(|()| out.flush());
}

/// Prints the heading of a part of the demo.
pub(crate) fn act(number: usize, title: &str) {
    line(&format!("\n{number}. {title}"));
}
