//! Follows the nesting of TOML before it is parsed, to find its headers and to detect excessive depth or size.
//!
//! The parser limits bracket depth and dotted keys separately, but not in combination. A few kilobytes can produce a
//! tree so deep that dropping it overflows the stack.

use alloc::vec::Vec;
use core::mem;

pub(super) const OVERRIDE_HEADER: &str = "[[policy.override]]";

/// The deepest that one statement may nest, counted in brackets and dots.
pub(super) const MAX_DEPTH: usize = 64;

/// Two thirds of the memory that a node should have, and enough for one policy with 100,000 inline overrides.
const MAX_TREE_BYTES: usize = 480 << 20;
/// The parser's memory for each table, for each other value, and for each line.
const TABLE_BYTES: usize = 1_300;
const ITEM_BYTES: usize = 250;
const LINE_BYTES: usize = 85;

/// Where `text` nests deeper than 64 levels, if it does. For text that is not TOML either result is possible.
pub fn too_deep(text: &str) -> Option<usize> {
    let bytes = text.as_bytes();
    // Open brackets, and the dots since each began or had its last comma.
    let mut open: Vec<(u8, usize)> = Vec::new();
    let mut dots = 0;
    let mut depth = 0;
    let mut at = 0;
    while let Some(byte) = bytes.get(at) {
        match byte {
            b'#' => at = line_end(bytes, at),
            b'"' | b'\'' => {
                at = string_end(bytes, at);
                continue;
            }
            b'[' | b'{' => {
                open.push((*byte, dots));
                dots = 0;
                depth += 1;
            }
            b']' | b'}' => {
                let opening = byte - 2;
                if let Some((_, before)) = open.pop_if(|(bracket, _)| *bracket == opening) {
                    depth -= 1 + dots;
                    dots = before;
                }
            }
            b'.' => {
                dots += 1;
                depth += 1;
            }
            b',' => {
                depth -= dots;
                dots = 0;
            }
            b'\n' if open.is_empty() => {
                depth = 0;
                dots = 0;
            }
            _ => {}
        }
        if depth > MAX_DEPTH {
            return Some(at);
        }
        at += 1;
    }
    None
}

/// Where the parser's tree of `text` would outgrow [`MAX_TREE_BYTES`], if it would.
pub(super) fn too_large(text: &str) -> Option<usize> {
    let bytes = text.as_bytes();
    let headers = headers(text);
    let (mut at, mut size) = (0, 0);
    // A header's table takes its memory when it gets its first field.
    let mut is_empty = false;
    while let Some(byte) = bytes.get(at) {
        is_empty |= *byte == b'[' && headers.binary_search(&at).is_ok();
        match byte {
            b'#' => at = line_end(bytes, at),
            b'"' | b'\'' => at = string_end(bytes, at) - 1,
            // Its dot leads into a table that exists.
            b'[' if text[at..].starts_with(OVERRIDE_HEADER) => {
                (at, size) = (at + OVERRIDE_HEADER.len() - 1, size + 2 * ITEM_BYTES);
            }
            b'=' if mem::take(&mut is_empty) => size += TABLE_BYTES + ITEM_BYTES,
            b'{' | b'.' => size += TABLE_BYTES,
            b'[' | b',' | b'=' => size += ITEM_BYTES,
            b'\n' => size += LINE_BYTES,
            _ => {}
        }
        if size > MAX_TREE_BYTES {
            return Some(at);
        }
        at += 1;
    }
    None
}

/// The offsets of the brackets that begin the headers of tables.
pub(super) fn headers(text: &str) -> Vec<usize> {
    let bytes = text.as_bytes();
    let mut headers = Vec::new();
    let mut depth = 0_usize;
    let mut begins_line = true;
    let mut at = 0;
    while let Some(byte) = bytes.get(at) {
        match byte {
            b'#' => at = line_end(bytes, at),
            b'"' | b'\'' => at = string_end(bytes, at) - 1,
            b'[' | b'{' => {
                headers.extend((*byte == b'[' && depth == 0 && begins_line).then_some(at));
                depth += 1;
            }
            b']' | b'}' => depth = depth.saturating_sub(1),
            _ => {}
        }
        begins_line = *byte == b'\n' || begins_line && matches!(byte, b' ' | b'\t');
        at += 1;
    }
    headers
}

/// The last offset before the end of the line.
fn line_end(bytes: &[u8], at: usize) -> usize {
    let rest = &bytes[at..];
    at + rest.iter().position(|byte| *byte == b'\n').map_or(rest.len(), |end| end - 1)
}

/// Returns the offset just past the string that starts at `at`. An unterminated single-line string ends at the newline.
fn string_end(bytes: &[u8], at: usize) -> usize {
    let quote = bytes[at];
    let escapes = quote == b'"';
    let is_long = bytes[at..].starts_with(&[quote; 3]);
    let mut at = at + if is_long { 3 } else { 1 };
    while let Some(byte) = bytes.get(at) {
        match byte {
            b'\\' if escapes => at += 1,
            b'\n' if !is_long => return at,
            byte if *byte == quote && !is_long => return at + 1,
            byte if *byte == quote && bytes[at..].starts_with(&[quote; 3]) => {
                // Up to two more quotes belong to the text.
                let quotes = bytes[at..].iter().take(5).take_while(|byte| **byte == quote).count();
                return at + quotes;
            }
            _ => {}
        }
        at += 1;
    }
    at
}

#[cfg(test)]
mod tests {
    use alloc::{format, string::ToString};

    use super::*;

    #[test]
    fn depth_is_brackets_and_dots_of_one_statement() {
        let dots = |n| "a.".repeat(n) + "a = 1\n";
        assert_eq!(too_deep(&dots(MAX_DEPTH)), None);
        assert_eq!(too_deep(&dots(MAX_DEPTH + 1)), Some(129));
        assert_eq!(too_deep(&dots(MAX_DEPTH).repeat(9)), None);
        assert_eq!(too_deep(&("x = ".to_string() + &"[".repeat(64) + &"]".repeat(64))), None);
        assert!(too_deep(&"[\n".repeat(65)).is_some());
        assert!(too_deep(&"{a.b = ".repeat(33)).is_some());
        assert!(too_deep(&"{a.b]".repeat(33)).is_some());
        assert_eq!(too_deep(&format!("x = [{}]", "{a.b = [1.5, 2.5]}, ".repeat(1_000))), None);
        assert_eq!(too_deep(&"[[policy]]\nmatch.route = 1\n".repeat(1_000)), None);
    }

    #[test]
    fn strings_and_comments_do_not_nest() {
        let deep = "[.{".repeat(100);
        for text in [
            format!("# {deep}\n# '\n"),
            format!("x = 1 # \"{deep}"),
            format!("x = \"{deep}\"\n"),
            format!("x = \"\\\"{deep}\"\n"),
            format!("x = '\\' # {deep}\n"),
            format!("x = \"\"\"\n\" {deep} \\\"\"\" \n\"\"\"\"\" # {deep}"),
            format!("x = '''\n'' {deep}\n''''\n"),
            format!("x = \"\" # {deep}"),
            format!("\"{deep}\".x = 1"),
        ] {
            assert_eq!(too_deep(&text), None, "{text}");
            assert!(too_deep(&format!("{text}\n{deep}")).is_some(), "{text}");
        }
    }
}
