//! The fuzz target for a directory's file.

use std::{
    fs,
    sync::{Arc, LazyLock},
};

use tempfile::NamedTempFile;
use tidegate_core::policy::PolicySet;
use tidegate_customers::{Customers, Directory, Extent, KeySettings, Needs, Reading};

const POLICIES: &str = "[[policy]]\nname = 'plan'\nkey = ['customer']\ntier.pro = {}\n\
    limit = [{ name = 'monthly', quota = 10, window = 'month', anchor = 'since' }]";

/// A file is either refused or loaded, and reading it again then changes nothing.
pub(crate) fn fuzz_file(bytes: &[u8]) {
    static PARSED: LazyLock<Arc<PolicySet>> =
        LazyLock::new(|| PolicySet::parse(POLICIES).expect("they are valid").into());
    let file = NamedTempFile::new().expect("a file can be made");
    fs::write(&file, bytes).expect("it can be written");
    let directory = Arc::new(Directory::new(&KeySettings::default()));

    let has_changed = || {
        let mut reading =
            Reading::begin(&directory, Extent::All, Needs::of(Arc::clone(&PARSED), None).into());
        let report = reading.read_file(file.path()).and_then(|()| reading.commit(false, 0, |_| ()));
        report.ok().map(|report| report.has_changed)
    };
    let first = has_changed();
    // The second read knows the keys, and may find one of them within quotes.
    assert!(matches!((first, has_changed()), (Some(_), Some(false)) | (_, None)));

    let sent = [("api_key", "k")];
    let row = Customers(Some(directory)).find(&sent);
    assert!(first.is_some() || !row.is_found());
    assert!(row.added_to(&sent).contains(&sent[0]));
}
