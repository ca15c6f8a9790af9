//! Reads secrets from their files: the one that hashes callers, and bearer tokens.

use std::{
    fmt::{self, Write},
    fs::File,
    hint::black_box,
    io::Read,
    path::Path,
};

use tidegate_core::ids::{CallerHasher, Secret};

/// The longest secret file, in bytes.
const BYTES_MAX: usize = 4_096;
/// The fewest bytes of a secret.
const BYTES_MIN: usize = 16;
/// The most hexadecimal digits of a secret.
const DIGITS_MAX: usize = 128;

/// A token that operators or gateways authenticate with. It is never shown.
#[derive(Clone, PartialEq, Eq)]
pub struct BearerToken(String);

impl BearerToken {
    /// Reads the token from a file; the error says what is wrong with it.
    pub fn read(file: &Path) -> Result<Self, String> {
        read_file(file, Self::from_bytes)
    }

    /// Takes a token with as many characters as a secret, without spaces, so that it fits into a header.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, String> {
        let bytes = strong_secret(bytes)?;
        if !bytes.iter().all(u8::is_ascii_graphic) {
            return Err("has characters that do not fit into a header".into());
        }
        Ok(Self(String::from_utf8_lossy(bytes).into_owned()))
    }

    /// The token in the value of an `Authorization` header, if it has one.
    pub fn in_header(value: &[u8]) -> Option<&[u8]> {
        let (scheme, token) = value.split_at_checked("Bearer ".len())?;
        scheme.eq_ignore_ascii_case(b"Bearer ").then(|| token.trim_ascii())
    }

    /// Whether a client has sent this token. The time that this takes does not depend on where the two differ.
    pub fn is(&self, given: &[u8]) -> bool {
        let differences =
            self.0.bytes().zip(given).fold(0, |found, (ours, theirs)| found | (ours ^ theirs));
        self.0.len() == given.len() && black_box(differences) == 0
    }
}

impl fmt::Debug for BearerToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BearerToken")
    }
}

/// Reads the secret that hashes callers from a file; the error says what is wrong with it.
pub fn read(file: &Path) -> Result<Secret, String> {
    read_file(file, from_bytes)
}

fn read_file<T>(file: &Path, parse: fn(&[u8]) -> Result<T, String>) -> Result<T, String> {
    let mut bytes = Vec::new();
    // One byte more shows that the file is too long.
    File::open(file)
        .and_then(|file| file.take(BYTES_MAX as u64 + 1).read_to_end(&mut bytes))
        .map_err(|error| format!("{} cannot be read: {error}", file.display()))?;
    let remedy = "write one with: openssl rand -hex 32";
    parse(&bytes).map_err(|wrong| format!("{} {wrong}: {remedy}", file.display()))
}

/// The content of a secret file without the white space around it, if it is long enough: 32 to 128 hexadecimal digits,
/// or 16 bytes or more of another kind.
fn strong_secret(bytes: &[u8]) -> Result<&[u8], String> {
    let bytes = bytes.trim_ascii();
    let is_hex = bytes.iter().all(u8::is_ascii_hexdigit);
    match bytes.len() {
        0 => Err("is empty".into()),
        length if length > BYTES_MAX => Err(format!("has more than {BYTES_MAX} bytes")),
        length if is_hex && !(2 * BYTES_MIN..=DIGITS_MAX).contains(&length) => {
            Err(format!("has {length} hexadecimal digits, not 32 to {DIGITS_MAX}"))
        }
        length if length < BYTES_MIN => {
            Err(format!("has {length} bytes, at least {BYTES_MIN} are needed"))
        }
        _ => Ok(bytes),
    }
}

/// Makes the key that callers are hashed with from the content of a secret file.
fn from_bytes(bytes: &[u8]) -> Result<Secret, String> {
    let bytes = strong_secret(bytes)?;
    let is_hex = bytes.iter().all(u8::is_ascii_hexdigit);
    let mut text = String::new();
    for byte in bytes {
        // Upper and lower case digits are the same number.
        let byte = if is_hex { byte.to_ascii_lowercase() } else { *byte };
        write!(text, "{byte:02x}").expect("a string takes all text");
    }
    let kind = if is_hex { "digits" } else { "bytes" };
    let hash = CallerHasher::new(&Secret([0; 16])).part("secret").part(kind).part(&text).finish();
    Ok(Secret(hash.to_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_long_enough() {
        for good in
            [&[b'a'; 32][..], &[b'0'; 128], b"sixteen bytes...", &[0xff; 16], &[b'z'; 4_096]]
        {
            assert!(from_bytes(good).is_ok(), "{good:?}");
        }
        for bad in [&b""[..], b" \n", b"short", &[b'a'; 31], &[b'a'; 129], &[b'z'; 4_097]] {
            assert!(from_bytes(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn what_is_around_it_and_the_case_of_digits_do_not_count() {
        let secret = from_bytes(&[b'a'; 32]);
        assert_eq!(from_bytes(format!("{}\n", "A".repeat(32)).as_bytes()), secret);
        assert_ne!(from_bytes(&[b'b'; 32]), secret);
        assert_ne!(from_bytes(&[b'a'; 34]), secret);
    }

    #[test]
    fn a_token_is_compared_whole_and_never_shown() {
        let token = BearerToken::from_bytes(b"correct-horse-battery\n").expect("long enough");
        assert!(token.is(b"correct-horse-battery"));
        for wrong in
            [&b""[..], b"correct-horse", b"correct-horse-battery2", b"Correct-horse-battery"]
        {
            assert!(!token.is(wrong), "{wrong:?}");
        }
        assert!(!format!("{token:?}").contains("horse"));
        for bad in
            [&b"short"[..], b"correct horse battery", "zw\u{f6}lf Boxk\u{e4}mpfer".as_bytes()]
        {
            assert!(BearerToken::from_bytes(bad).is_err(), "{bad:?}");
        }
    }
}
