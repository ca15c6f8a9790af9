//! Sanitizes untrusted text for logs and admin responses.

use crate::changes_layout;

/// The number of characters after which text is truncated.
pub const MAX_SANITIZED_CHARS: usize = 200;

/// Escapes control characters and truncates to [`MAX_SANITIZED_CHARS`], so that a store, peer or client cannot forge
/// log lines or flood the log.
pub fn sanitize(text: &str) -> String {
    let mut clean = String::with_capacity(text.len().min(2 * MAX_SANITIZED_CHARS));
    for (at, character) in text.chars().enumerate() {
        if at == MAX_SANITIZED_CHARS {
            clean.push('…');
            break;
        }
        if changes_layout(character) {
            clean.extend(character.escape_default());
        } else {
            clean.push(character);
        }
    }
    clean
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_control_characters() {
        let forged = "no\r\n2026-01-01T00:00:00Z ERROR forged\u{1b}[2K\u{202e}";
        let clean = sanitize(forged);
        assert_eq!(clean, "no\\r\\n2026-01-01T00:00:00Z ERROR forged\\u{1b}[2K\\u{202e}");
        assert_eq!(sanitize("ERR wrong »type«"), "ERR wrong »type«");
    }

    #[test]
    fn truncates_long_text() {
        let clean = sanitize(&"ä\n".repeat(1 << 20));
        assert_eq!(clean.chars().filter(|c| *c == 'ä').count(), MAX_SANITIZED_CHARS / 2);
        assert!(clean.ends_with("\\n…"), "{clean}");
        assert_eq!(sanitize(&"x".repeat(MAX_SANITIZED_CHARS)).len(), MAX_SANITIZED_CHARS);
    }
}
