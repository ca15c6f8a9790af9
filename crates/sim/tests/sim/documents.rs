//! Checks that the documentation matches the simulator's output. After an intentional change, regenerate it with:
//!
//! ```sh
//! WRITE_DOCUMENTS=1 cargo test --profile sim --test sim -- shows_what_is_printed every_fault_by_itself
//! ```

use std::{
    env,
    fs::{self, File},
    path::{Path, PathBuf},
};

/// The root of the repository.
fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Splits `text` into the parts before, between and after two markers.
pub(crate) fn split<'a>(text: &'a str, [start, end]: [&str; 2]) -> [&'a str; 3] {
    let from = text.find(start).unwrap_or_else(|| panic!("{start:?} is missing")) + start.len();
    let to = from + text[from..].find(end).unwrap_or_else(|| panic!("{end:?} is missing"));
    [&text[..from], &text[from..to], &text[to..]]
}

/// Asserts that a document contains `printed` between two markers, or updates it if `WRITE_DOCUMENTS` is set.
pub(crate) fn assert_documented(document: &str, marks: [&str; 2], printed: &str) {
    let path = root().join(document);
    // Several tests write to one document.
    let file = File::open(&path).expect("it is shipped");
    file.lock().expect("a lock");
    let text = fs::read_to_string(&path).expect("it is text");
    let [before, shown, after] = split(&text, marks);
    if env::var_os("WRITE_DOCUMENTS").is_some() {
        return fs::write(path, [before, printed, after].concat()).expect("a writable document");
    }
    // Ignore the line with the trace hash, which changes whenever the engine does.
    let is_stable = |line: &&str| !line.starts_with("Seed ");
    let is_equal = shown.lines().filter(is_stable).eq(printed.lines().filter(is_stable));
    assert!(is_equal, "{document} should say this, and WRITE_DOCUMENTS=1 writes it:\n{printed}");
}
