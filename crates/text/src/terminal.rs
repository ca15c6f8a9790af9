//! Keeps text from controlling the terminal that shows it.

use std::fmt::Write as _;

/// Escapes what could control a terminal, except for line breaks and tabs. The escapes are JSON's, so JSON stays valid.
pub fn printable(text: &str) -> String {
    let mut clean = String::with_capacity(text.len());
    for character in text.chars() {
        if changes_layout(character) && !matches!(character, '\n' | '\t') {
            let _ = write!(clean, "\\u{:04x}", u32::from(character));
        } else {
            clean.push(character);
        }
    }
    clean
}

/// Whether a character moves, hides or reorders other text where it is shown.
pub fn changes_layout(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{2028}' | '\u{2029}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_all_but_lines_and_tabs() {
        assert_eq!(
            printable("é\u{1b}[2J\r\u{9b}\u{202e}\t\n"),
            "é\\u001b[2J\\u000d\\u009b\\u202e\t\n"
        );
    }
}
