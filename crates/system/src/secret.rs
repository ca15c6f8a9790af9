//! Loads the cluster's secret and bearer tokens from files.

use std::{
    fmt,
    hint::black_box,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use data_encoding::HEXLOWER;
use parking_lot::RwLock;
use ring::{
    hkdf::{HKDF_SHA256, Salt},
    rand::SystemRandom,
};
use tidegate_core::ids::{CallerHasher, Secret};

/// The maximum size of a secret file.
const MAX_BYTES: usize = 4_096;
/// The minimum length of a token.
const MIN_BYTES: usize = 16;
/// The minimum length of the cluster's secret. Its TLS key is public, so the secret must withstand offline guessing.
const SECRET_DIGITS: usize = 64;
/// The maximum length of a hexadecimal secret or token.
const MAX_DIGITS: usize = 128;

/// The content of a secret file or token file is invalid. The message never includes that content.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum InvalidSecret {
    #[error("is empty")]
    Empty,
    #[error("has {0} bytes, at least {MIN_BYTES} are needed")]
    TooShort(usize),
    #[error("has more than {MAX_BYTES} bytes")]
    TooLong,
    #[error("has {0} hexadecimal digits, not 32 to {MAX_DIGITS}")]
    HexLength(usize),
    #[error("must have {SECRET_DIGITS} to {MAX_DIGITS} hexadecimal digits, and nothing else")]
    NotASecret,
    #[error("has a comment, but every line must be a token or a secret")]
    Comment,
    #[error("has characters that are not valid in a header")]
    NotPrintable,
}

/// A secret file or token file could not be loaded.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum SecretFileError {
    #[error("{path} cannot be read: {error}")]
    Read { path: PathBuf, error: io::Error },
    #[error("{path} {error}: write one with: openssl rand -hex 32")]
    Invalid { path: PathBuf, error: InvalidSecret },
}

/// The admin token or the service token. It is never logged.
///
/// Its file has one accepted value per line, so that the old and the new one both work during a rotation. Clones share
/// these values, and see every [reload](Self::reload).
#[derive(Clone)]
pub struct BearerToken {
    accepted: Arc<RwLock<Vec<Vec<u8>>>>,
    file: Option<PathBuf>,
}

impl BearerToken {
    /// Reads a token file.
    pub fn read(file: &Path) -> Result<Self, SecretFileError> {
        Ok(Self { file: Some(file.into()), ..read_file(file, Self::from_bytes)? })
    }

    /// Parses a token file. Each line must meet the length requirements for secrets and be valid in a header.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, InvalidSecret> {
        Ok(Self { accepted: Arc::new(RwLock::new(parse_tokens(bytes)?)), file: None })
    }

    /// The file that the token was read from.
    pub fn file(&self) -> Option<&Path> {
        self.file.as_deref()
    }

    /// Reads the file again, and returns whether it has changed. After an error, the previous values stay valid.
    pub fn reload(&self) -> Result<bool, SecretFileError> {
        let Some(file) = &self.file else { return Ok(false) };
        let tokens = read_file(file, parse_tokens)?;

        let mut accepted = self.accepted.write();
        let has_changed = *accepted != tokens;
        *accepted = tokens;
        Ok(has_changed)
    }

    /// Extracts the token, if any, from an `Authorization` header value.
    pub fn in_header(value: &[u8]) -> Option<&[u8]> {
        let (scheme, token) = value.split_at_checked("Bearer ".len())?;
        scheme.eq_ignore_ascii_case(b"Bearer ").then(|| token.trim_ascii())
    }

    /// Whether `given` is an accepted token. The timing does not reveal where a mismatch occurs.
    pub fn is(&self, given: &[u8]) -> bool {
        self.accepted.read().iter().any(|token| {
            let differences =
                token.iter().zip(given).fold(0, |found, (ours, theirs)| found | (ours ^ theirs));
            token.len() == given.len() && black_box(differences) == 0
        })
    }
}

/// The lines that are not blank, of which there must be one.
fn lines_of(bytes: &[u8]) -> Result<Vec<&[u8]>, InvalidSecret> {
    let lines = bytes.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    let lines: Vec<_> = lines.filter(|line| !line.is_empty()).collect();
    // Otherwise a token that was commented out would still work, with a `#` in front.
    if lines.len() > 1 && lines.iter().any(|line| line.starts_with(b"#")) {
        return Err(InvalidSecret::Comment);
    }
    if lines.is_empty() { Err(InvalidSecret::Empty) } else { Ok(lines) }
}

fn parse_tokens(bytes: &[u8]) -> Result<Vec<Vec<u8>>, InvalidSecret> {
    let lines = lines_of(bytes)?;
    for line in &lines {
        if !strong_token(line)?.iter().all(u8::is_ascii_graphic) {
            return Err(InvalidSecret::NotPrintable);
        }
    }
    Ok(lines.into_iter().map(<[u8]>::to_vec).collect())
}

impl PartialEq for BearerToken {
    fn eq(&self, other: &Self) -> bool {
        // Clones share one lock, which must not be taken twice.
        let accepted = self.accepted.read().clone();
        accepted == *other.accepted.read()
    }
}

impl Eq for BearerToken {}

impl fmt::Debug for BearerToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BearerToken")
    }
}

/// The keys that are derived from a line of `cluster.secret_file`, or from `cluster.hash_key_file`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ClusterSecret {
    /// The key for keyed hashes.
    pub key: Secret,
    /// The Ed25519 seed of the cluster's certificate authority.
    pub(crate) authority_seed: [u8; 32],
}

impl ClusterSecret {
    /// Returns the contents of a new secret file or token file.
    pub fn generate() -> String {
        let random = ring::rand::generate::<[u8; SECRET_DIGITS / 2]>(&SystemRandom::new());
        HEXLOWER.encode(&random.expect("the system has random numbers").expose()) + "\n"
    }

    /// Reads a file of 64 to 128 hexadecimal digits. Their case and surrounding whitespace do not matter.
    pub fn read(file: &Path) -> Result<Self, SecretFileError> {
        read_file(file, Self::from_bytes)
    }

    /// Reads a file with one or more secrets, each on its own line.
    pub fn read_list(file: &Path) -> Result<Vec<Self>, SecretFileError> {
        read_file(file, |bytes| lines_of(bytes)?.into_iter().map(Self::from_bytes).collect())
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> Result<Self, InvalidSecret> {
        let digits = bytes.trim_ascii().to_ascii_lowercase();
        let is_hex = digits.iter().all(u8::is_ascii_hexdigit);
        if !is_hex || !(SECRET_DIGITS..=MAX_DIGITS).contains(&digits.len()) {
            return Err(InvalidSecret::NotASecret);
        }

        // Every caller's ID depends on this derivation, so it must never change.
        let text = HEXLOWER.encode(&digits);
        let hasher = CallerHasher::new(&Secret([0; 16])).part("secret").part("digits").part(&text);

        let mut authority_seed = [0; 32];
        let extracted = Salt::new(HKDF_SHA256, b"tidegate").extract(&digits);
        let expanded = extracted.expand(&[b"cluster authority"], HKDF_SHA256);
        expanded.and_then(|key| key.fill(&mut authority_seed)).expect("SHA-256 yields 32 bytes");
        Ok(Self { key: Secret(hasher.finish().to_bytes()), authority_seed })
    }
}

impl fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterSecret")
    }
}

fn read_file<T>(
    file: &Path,
    parse: fn(&[u8]) -> Result<T, InvalidSecret>,
) -> Result<T, SecretFileError> {
    let text = tidegate_text::read(file, MAX_BYTES as u64)
        .map_err(|error| SecretFileError::Read { path: file.into(), error })?;
    parse(text.as_bytes()).map_err(|error| SecretFileError::Invalid { path: file.into(), error })
}

/// Trims whitespace and checks the length: 32 to 128 hexadecimal digits, or at least 16 bytes otherwise.
fn strong_token(bytes: &[u8]) -> Result<&[u8], InvalidSecret> {
    let bytes = bytes.trim_ascii();
    let is_hex = bytes.iter().all(u8::is_ascii_hexdigit);
    match bytes.len() {
        0 => Err(InvalidSecret::Empty),
        length if length > MAX_BYTES => Err(InvalidSecret::TooLong),
        length if is_hex && !(2 * MIN_BYTES..=MAX_DIGITS).contains(&length) => {
            Err(InvalidSecret::HexLength(length))
        }
        length if length < MIN_BYTES => Err(InvalidSecret::TooShort(length)),
        _ => Ok(bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_needs_64_hexadecimal_digits() {
        for good in [&[b'a'; 64][..], &[b'0'; 128]] {
            assert!(ClusterSecret::from_bytes(good).is_ok(), "{good:?}");
        }
        for bad in [&b""[..], b" \n", &[b'a'; 63], &[b'a'; 129], &[b'z'; 64]] {
            assert!(ClusterSecret::from_bytes(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn keys_depend_only_on_the_digits() {
        let derive = |text: &str| ClusterSecret::from_bytes(text.as_bytes()).unwrap();
        let secret = derive(&"a".repeat(64));
        assert_eq!(derive(&format!("{}\n", "A".repeat(64))), secret);

        let other = derive(&format!("{}b", "a".repeat(63)));
        assert!(other.key != secret.key && other.authority_seed != secret.authority_seed);
    }

    #[test]
    fn every_line_of_a_token_file_is_a_token() {
        let token =
            BearerToken::from_bytes(b"the-previous-token\r\n\nthe-following-token\n").unwrap();
        assert!(token.is(b"the-previous-token") && token.is(b"the-following-token"));
        assert!(!token.is(b""));

        for invalid in ["the-previous-token\nshort", "#the-previous-token\nthe-following-token"] {
            assert!(BearerToken::from_bytes(invalid.as_bytes()).is_err(), "{invalid}");
        }
    }

    #[test]
    fn token_requires_exact_match_and_is_redacted() {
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
