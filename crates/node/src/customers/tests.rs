use std::{collections::BTreeMap, fs, sync::Arc};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tidegate_core::policy::{PolicySet, ROW_QUOTAS};

use super::{Customers, Directory, InvalidRows, Reading, cache, read_all, reading::Extent};
use crate::config::{CustomerSource, CustomersConfig};

const POLICIES: &str = "
    [[policy]]
    name = 'plan'
    key = ['customer']
    limit = [{ name = 'monthly', quota = 10, window = 'month', anchor = 'since' }]
";
const ROWS: &str = "api_key,customer,tier,since,quota.monthly
    secret-1,acme,pro,2026-03-17 09:30:00,5000.00
    secret-2,globex,,2026-05-02,";

fn config(is_hashed: bool) -> CustomersConfig {
    CustomersConfig { source: CustomerSource::File("".into()), by: "api_key".into(), is_hashed }
}

fn policies() -> Arc<PolicySet> {
    PolicySet::parse(POLICIES).unwrap().into()
}

fn begin(directory: &Arc<Directory>, extent: Extent, text: &str) -> Result<Reading, String> {
    let mut reading = Reading::begin(directory, extent, policies());
    let mut rows = text.lines().map(|line| line.split(',').collect::<Vec<_>>());
    reading.set_header(&rows.next().unwrap()).map_err(|error| error.to_string())?;
    for cells in rows {
        reading.add(&cells, None).map_err(|error| error.to_string())?;
    }
    Ok(reading)
}

fn read(directory: &Arc<Directory>, extent: Extent, text: &str) -> Result<InvalidRows, String> {
    let reading = begin(directory, extent, text)?;
    let invalid = reading.invalid.clone();
    reading.commit(|_| ()).map(|_| invalid).map_err(|error| error.to_string())
}

fn loaded(text: &str) -> Arc<Directory> {
    let directory = Arc::new(Directory::new(&config(false)));
    assert_eq!(read(&directory, Extent::All, text).unwrap().count, 0);
    directory
}

fn resolve(directory: &Arc<Directory>, sent: &[(&str, &str)]) -> String {
    let row = Customers(Some(Arc::clone(directory))).find(sent);
    let attributes = row.added_to(sent);
    let pairs = attributes.iter().filter(|(name, value)| *name != "api_key" && !value.is_empty());
    pairs.map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
}

fn row(directory: &Arc<Directory>, key: &str) -> String {
    resolve(directory, &[("api_key", key)])
}

#[test]
fn a_row_replaces_or_removes_what_a_check_claims() {
    let directory = loaded(ROWS);
    let claim = |key| {
        let sent = [("api_key", key), ("tier", "gold"), ("user", "u"), (ROW_QUOTAS, "monthly=1")];
        resolve(&directory, &sent)
    };
    let acme = "user=u customer=acme since=2026-03-17 09:30:00Z tier=pro quota.*=monthly=5000";
    assert_eq!(claim("secret-1"), acme);
    assert_eq!(claim("bearer secret-1"), acme);
    assert_eq!(claim("secret-2"), "user=u customer=globex since=2026-05-02");
    assert_eq!(claim("unknown"), "tier=gold user=u");

    let sent = [("api_key", "BEARER  secret-1 "), ("tier", "gold")];
    let found = Customers(Some(Arc::clone(&directory))).find(&sent);
    assert_eq!(found.added_to(&sent)[0], ("api_key", "secret-1"));
    let mut entries = sent.map(|(name, value)| (name, value.as_bytes()));
    found.fill(&mut entries);
    assert_eq!(entries, [("api_key", &b"secret-1"[..]), ("tier", b"pro")]);
    let keyless = Customers(Some(Arc::clone(&directory))).find(&sent[1..]);
    keyless.fill(&mut entries[1..]);
    assert_eq!(entries[1].1, b"none");

    let mut headers = vec![("tier", "gold"), ("user", "u"), (ROW_QUOTAS, "monthly=1")];
    Customers(Some(directory)).remove_claims(&mut headers);
    assert_eq!(headers, [("user", "u")]);
}

#[test]
fn a_digest_finds_its_key_but_is_no_key() {
    const OF_ABC: &str = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
    for cell in [OF_ABC.to_owned(), OF_ABC.to_uppercase(), format!("\\x{OF_ABC}")] {
        let directory = Arc::new(Directory::new(&config(true)));
        let text = format!("api_key,customer\n{cell},acme\nraw,globex");
        assert_eq!(read(&directory, Extent::All, &text).unwrap().count, 1);
        assert_eq!(
            ["abc", OF_ABC, "raw"].map(|key| row(&directory, key)),
            ["customer=acme", "", ""]
        );
    }
}

#[test]
fn a_bad_read_changes_nothing_and_names_no_key() {
    let directory = loaded(ROWS);
    let before = row(&directory, "secret-1");
    let header = ROWS.lines().next().unwrap();
    for (text, cause) in [
        (header.to_owned(), "no rows"),
        (format!("{ROWS}\nsecret-1,other,pro,2026-01-01,"), "repeats a key"),
        (format!("{header}\nsecret-1,other,pro,2026-01-01,\n{}", &ROWS[header.len()..]), "repeats"),
        (format!("{header}\nsecret-1,acme,pro,soon,"), "all its rows are invalid"),
        ("secret-1,acme,acme".into(), "no column `api_key`"),
        ("api_key,tier,Tier".into(), "two columns"),
        ("api_key,ip".into(), "a part of each request"),
    ] {
        let error = read(&directory, Extent::All, &text).unwrap_err();
        assert!(error.contains(cause) && !error.contains("secret"), "{error}");
        assert_eq!((row(&directory, "secret-1"), directory.keys()), (before.clone(), 2));
    }
}

#[test]
fn a_bad_row_keeps_its_last_good_version() {
    for (good, bad) in
        [("5000.00", "5.000"), ("5000.00", "-1"), ("2026-03-17 ", "17.3."), ("acme", "a,b")]
    {
        let directory = loaded(ROWS);
        let before = row(&directory, "secret-1");
        let text = ROWS.replace(good, bad).replace("globex", "renamed");
        let invalid = read(&directory, Extent::All, &text).unwrap();
        assert!(invalid.count == 1 && !invalid.to_string().contains("secret"), "{invalid}");
        assert_eq!(row(&directory, "secret-1"), before);
        assert!(row(&directory, "secret-2").contains("renamed"));
    }
}

#[test]
fn a_slow_full_read_does_not_undo_newer_changes() {
    let directory = loaded("api_key,tier\na,free\nb,free");
    let slow = begin(&directory, Extent::All, "api_key,tier\na,basic").unwrap();
    read(&directory, Extent::Changes, "api_key,tier\na,pro\nc,pro").unwrap();
    slow.commit(|_| ()).unwrap();
    assert_eq!(["a", "b", "c"].map(|key| row(&directory, key)), ["tier=pro", "", "tier=pro"]);
}

#[test]
fn any_sequence_of_reads_matches_a_map() {
    let mut random = StdRng::seed_from_u64(1);
    let directory = loaded("api_key,tier\nunused,");
    let mut expected = BTreeMap::new();
    for _ in 0..12 {
        let extent = if random.random() { Extent::All } else { Extent::Changes };
        let draw = |_| (random.random_range(0..6_000), random.random_range(0..3));
        let rows: BTreeMap<u32, u8> = (0..4_000).map(draw).collect();
        let lines: Vec<_> = rows.iter().map(|(key, tier)| format!("{key},{tier}")).collect();
        read(&directory, extent, &format!("api_key,tier\n{}", lines.join("\n"))).unwrap();

        expected.retain(|_, _| extent == Extent::Changes);
        expected.extend(rows);
        for key in 0..6_000 {
            let tier = expected.get(&key).map(|tier| format!("tier={tier}"));
            assert_eq!(row(&directory, &key.to_string()), tier.unwrap_or_default());
        }
    }
}

#[test]
fn the_copy_restores_all_rows_without_their_keys() {
    let (directory, home) = (loaded(ROWS), tempfile::tempdir().unwrap());
    let path = home.path().join(cache::FILE);
    cache::write(&path, &directory).unwrap();
    let bytes = fs::read(&path).unwrap();
    assert!(!String::from_utf8_lossy(&bytes).contains("secret"));

    let restored = Arc::new(cache::read(&path, &config(false)).unwrap());
    assert_eq!(restored.outline(), directory.outline());
    for key in ["secret-1", "secret-2", "unknown"] {
        assert_eq!(row(&restored, key), row(&directory, key));
    }
    assert!(cache::read(&path, &config(true)).is_err());
    fs::write(&path, &bytes[..bytes.len() - 1]).unwrap();
    assert!(cache::read(&path, &config(false)).is_err());
}

#[tokio::test]
async fn a_spreadsheets_file_reads_like_a_clean_one() {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("customers.csv");
    fs::write(&path, "\u{feff}Customer,API_KEY\r\n\"acme, inc.\", k \r\n,\r\n").unwrap();
    let directory = Arc::new(Directory::new(&config(false)));
    let reading = read_all(&CustomerSource::File(path), &directory, policies()).await.unwrap();
    assert_eq!(reading.invalid.count, 0);
    reading.commit(|_| ()).unwrap();
    assert_eq!(row(&directory, "k"), "customer=acme, inc.");
}
