//! The fuzz target for a directory's file.

use std::{
    fs,
    sync::{Arc, LazyLock},
};

use tempfile::NamedTempFile;
use tidegate_core::policy::PolicySet;

use super::{Customers, Directory, Reading, reading::Extent, source::read_file};
use crate::config::{CustomerSource, CustomersConfig};

const POLICIES: &str = "[[policy]]\nname = 'plan'\nkey = ['customer']\ntier.pro = {}\n\
    limit = [{ name = 'monthly', quota = 10, window = 'month', anchor = 'since' }]";

/// A file is either refused or loaded, and reading it again then changes nothing.
pub(crate) fn fuzz_file(bytes: &[u8]) {
    static PARSED: LazyLock<Arc<PolicySet>> =
        LazyLock::new(|| PolicySet::parse(POLICIES).expect("they are valid").into());
    let file = NamedTempFile::new().expect("a file can be made");
    fs::write(&file, bytes).expect("it can be written");
    let source = CustomerSource::File(file.path().into());
    let config = CustomersConfig { source, by: "api_key".into(), is_hashed: false };
    let directory = Arc::new(Directory::new(&config));

    let has_changed = || {
        let mut reading = Reading::begin(&directory, Extent::All, Arc::clone(&PARSED));
        read_file(file.path(), &mut reading).and_then(|()| reading.commit(|_| ())).ok()
    };
    let first = has_changed();
    assert_eq!(has_changed(), first.map(|_| false));

    let sent = [("api_key", "k")];
    let row = Customers(Some(directory)).find(&sent);
    assert!(first.is_some() || !row.is_found());
    assert!(row.added_to(&sent).contains(&sent[0]));
}
