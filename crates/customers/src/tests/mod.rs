use std::{fs, sync::Arc};

use tidegate_core::policy::{Lookup, PolicySet};

use crate::{
    CustomerRow, Customers, Directory, Extent, KeySettings, Needs, Reading, Report, cache,
};

mod model;

const POLICIES: &str = "
    [[policy]]
    name = 'plan'
    match.customer = '**'
    key = ['customer']
    labels = ['customer', 'scope']
    limit = [{ name = 'monthly', quota = 10, window = 'month', anchor = 'since' }]
    tier = { free = {}, pro.quota.monthly = 100 }
";
const HEADER: &str = "api_key,customer,tier,since,quota.monthly";
const ROWS: &str = "api_key,customer,tier,since,quota.monthly
secret-1,acme,pro,2026-03-17 09:30:00,5000.00
secret-2,globex,,2026-05-02,
";
const ACME: &str = "customer=acme quota.monthly=5000 since=2026-03-17T09:30:00Z tier=pro";
const DAY: u64 = 86_400_000;

fn config(is_hashed: bool) -> KeySettings {
    KeySettings { is_hashed, ..KeySettings::default() }
}

fn parsed(policies: &str) -> Arc<PolicySet> {
    PolicySet::parse(policies).unwrap().into()
}

fn begin_under(
    policies: &str,
    directory: &Arc<Directory>,
    extent: Extent,
    text: &str,
) -> Result<Reading, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, text).unwrap();
    let mut reading = Reading::begin(directory, extent, Needs::of(parsed(policies), None).into());
    reading.read_file(file.path()).map_err(|error| error.to_string())?;
    Ok(reading)
}

fn read(directory: &Arc<Directory>, extent: Extent, text: &str) -> Result<Report, String> {
    begin_under(POLICIES, directory, extent, text)?
        .commit(false, 0, |_| ())
        .map_err(|error| error.to_string())
}

fn loaded(text: &str) -> Arc<Directory> {
    let directory = Arc::new(Directory::new(&config(false)));
    assert_eq!(read(&directory, Extent::All, text).unwrap().invalid.count, 0);
    directory
}

fn customers(directory: &Arc<Directory>) -> Customers {
    Customers(Some(Arc::clone(directory)))
}

/// The attributes of a check other than its key, sorted by name.
fn describe(row: &CustomerRow, sent: &[(&str, &str)]) -> String {
    let mut attributes = row.added_to(sent).into_owned();
    if Lookup::UnknownKey.is_in(&attributes) {
        return "unknown".into();
    }
    attributes.retain(|(name, _)| !["api_key", Lookup::ATTRIBUTE].contains(name));
    attributes.sort_unstable();
    attributes.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
}

fn resolve(directory: &Arc<Directory>, sent: &[(&str, &str)]) -> String {
    describe(&customers(directory).find(sent), sent)
}

fn row(directory: &Arc<Directory>, key: &str) -> String {
    resolve(directory, &[("api_key", key)])
}

fn many_rows(count: usize) -> String {
    (0..count).fold(format!("{HEADER}\n"), |rows, n| {
        rows + &format!("k{n},c{n},pro,2026-05-02,5000000\n")
    })
}

#[test]
fn the_directory_replaces_or_removes_what_a_check_claims() {
    let directory = loaded(ROWS);
    let claim = |name, value| {
        resolve(
            &directory,
            &[(name, value), ("tier", "gold"), ("quota.monthly", "1"), ("user", "u")],
        )
    };
    for (name, value) in [
        ("api_key", "secret-1"),
        ("api_key", "bearer secret-1"),
        ("api_key", "Token secret-1"),
        ("customer", "acme"),
    ] {
        assert_eq!(claim(name, value), format!("{ACME} user=u"));
    }
    assert_eq!(claim("customer", "globex"), "customer=globex since=2026-05-02 user=u");
    assert_eq!(claim("customer", "hooli"), "customer=hooli tier=gold user=u");
    assert_eq!(claim("api_key", "acme"), "unknown");
    assert_eq!(resolve(&directory, &[("api_key", "other"), ("customer", "acme")]), ACME);
    assert_eq!(resolve(&directory, &[("api_key", "secret-1"), ("customer", "globex")]), ACME);
}

#[test]
fn a_gateway_sets_only_trusted_attributes() {
    let customers = customers(&loaded(ROWS));
    let sent = [("customer", "acme"), ("tier", "gold"), ("user", "u")];
    for (trusted, has_claim, kept) in
        [(&[][..], true, &sent[2..]), (&["customer".to_owned(), "tier".to_owned()], false, &sent)]
    {
        let mut headers = sent.to_vec();
        assert_eq!(
            (customers.remove_claims(&mut headers, trusted), &headers[..]),
            (has_claim, kept)
        );
    }

    let sent = [("api_key", "BEARER  secret-1 "), ("tier", "gold")];
    let (found, keyless) = (customers.find(&sent), customers.find(&sent[1..]));
    let mut entries = sent.map(|(name, value)| (name, value.as_bytes()));
    found.fill(&mut entries, &[]);
    assert_eq!(entries, [("api_key", &b"secret-1"[..]), ("tier", b"pro")]);
    keyless.fill(&mut entries[1..], &[]);
    assert_eq!(entries[1].1, b"none");
}

#[test]
fn a_digest_finds_its_key_but_is_no_key() {
    const OF_ABC: &str = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
    for cell in [OF_ABC.to_owned(), OF_ABC.to_uppercase(), format!("\\x{OF_ABC}")] {
        let directory = Arc::new(Directory::new(&config(true)));
        let text = format!("api_key,customer\n{cell},acme\nraw,globex");
        assert_eq!(read(&directory, Extent::All, &text).unwrap().invalid.count, 1);
        assert_eq!(
            ["abc", OF_ABC, "raw"].map(|key| row(&directory, key)),
            ["customer=acme", "unknown", "unknown"]
        );
    }
}

#[test]
fn a_bad_read_changes_nothing_and_names_no_key() {
    let directory = loaded(ROWS);
    for (text, cause) in [
        (HEADER.to_owned(), "no rows"),
        (format!("{HEADER}\nsecret-1,acme,pro,soon,"), "all its rows are invalid"),
        ("secret-1,acme,acme".into(), "no column `api_key`"),
        ("api_key,tier,Tier".into(), "two columns"),
        ("api_key,customer,notes\nk,a,\"x\nsecret-1,acme,\n".into(), "close its quotes"),
        (
            "api_key,customer,notes\nk,a,\"x\nsecret-1,acme,\nj,b,\"y\n".into(),
            "contains other rows",
        ),
    ] {
        let error = read(&directory, Extent::All, &text).err().unwrap();
        assert!(error.contains(cause) && !error.contains("secret"), "{error}");
        assert_eq!((&*row(&directory, "secret-1"), directory.keys()), (ACME, 2));
    }
}

#[test]
fn a_bad_row_keeps_its_last_good_version() {
    for (good, bad) in [
        ("5000.00", "5.000"),
        ("5000.00", "-1"),
        ("2026-03-17 ", "03/04/2026 "),
        ("2026-03-17 09:30:00", ""),
        ("acme", "a,b"),
        ("acme", "#REF!"),
        ("5000.00\n", "5000.00\nsecret-1,other,pro,2026-01-01,\n"),
        ("5000.00\n", "5000.00\nsecret-1,acme,free,2026-09-04,\n"),
    ] {
        let directory = loaded(ROWS);
        let text = ROWS.replace(good, bad).replace("globex", "renamed");
        let invalid = read(&directory, Extent::All, &text).unwrap().invalid;
        assert!(invalid.count == 1 && !invalid.to_string().contains("secret"), "{bad}: {invalid}");
        assert_eq!(row(&directory, "secret-1"), ACME, "{bad}");
        assert!(row(&directory, "secret-2").contains("renamed"));
    }
}

#[test]
fn a_row_without_a_customer_revokes_its_key() {
    for mark in ["", "NULL", "\\N", "#N/A"] {
        let directory = loaded(ROWS);
        let text =
            format!("{ROWS}secret-1,{mark},pro,never,\n{mark},hooli,pro,2026-01-01,{mark}\n");
        assert_eq!(read(&directory, Extent::All, &text).unwrap().invalid.count, 0);
        assert_eq!(row(&directory, "secret-1"), "unknown");
        assert_eq!(
            resolve(&directory, &[("customer", "hooli")]),
            "customer=hooli since=2026-01-01 tier=pro"
        );
        assert!(!customers(&directory).find(&[("api_key", mark)]).is_found());
    }
}

#[test]
fn a_removed_key_finds_its_customer_for_a_day_and_only_for_usage() {
    let directory = loaded(ROWS);
    read(&directory, Extent::All, &format!("{HEADER}\nnew,globex,pro,2026-05-02,\n")).unwrap();
    let usage = |key, now| {
        let sent = [("api_key", key)];
        describe(&customers(&directory).find_for_usage(&sent, now), &sent)
    };

    assert_eq!(row(&directory, "secret-1"), "unknown");
    assert_eq!(usage("secret-1", DAY - 1), ACME, "the customer is gone too");
    assert_eq!(usage("secret-2", DAY - 1), "customer=globex since=2026-05-02 tier=pro");
    assert_eq!([usage("secret-1", DAY), usage("never", 0)], ["unknown", "unknown"]);
}

#[test]
fn a_half_written_file_removes_nothing_and_cuts_no_number() {
    let rows = many_rows(100);
    let directory = loaded(&rows);
    read(&directory, Extent::All, &rows[..rows.find("000\nk10,").unwrap()]).unwrap();
    assert_eq!((directory.keys(), directory.held()), (100, 90));
    assert!(row(&directory, "k9").contains("monthly=5000000"));

    // By itself, a missing final newline is no fault.
    read(&directory, Extent::All, &(rows.replace("k3,", "other,").trim_end().to_owned() + "1"))
        .unwrap();
    assert_eq!((&*row(&directory, "k3"), directory.held()), ("unknown", 0));
    assert!(row(&directory, "k99").contains("monthly=50000001"));
}

#[test]
fn a_lost_column_is_held_back_until_it_is_accepted() {
    for heading in ["tier", "quota.monthly"] {
        let directory = loaded(&many_rows(20));
        let (before, renamed) =
            (row(&directory, "k1"), many_rows(20).replacen(heading, "other", 1));
        read(&directory, Extent::All, &renamed).unwrap();
        assert_eq!((row(&directory, "k1"), directory.held()), (before, 20));
        let outline = directory.outline();

        begin_under(POLICIES, &directory, Extent::All, &renamed)
            .unwrap()
            .commit(true, 0, |_| ())
            .unwrap();
        assert!(!row(&directory, "k1").contains(heading) && directory.outline() != outline);
        assert_eq!(directory.held(), 0);
    }
}

#[test]
fn a_column_that_becomes_a_date_moves_to_the_customer() {
    let directory = Arc::new(Directory::new(&config(false)));
    let rows = many_rows(20) + "second,c1,pro,2026-05-09,\n";
    let as_label = POLICIES.replace(", anchor = 'since'", "").replace("'scope'", "'since'");
    begin_under(&as_label, &directory, Extent::All, &rows)
        .unwrap()
        .commit(false, 0, |_| ())
        .unwrap();
    assert!(row(&directory, "second").contains("since=2026-05-09"));

    assert_eq!(read(&directory, Extent::All, &rows).unwrap().invalid.count, 1);
    assert_eq!(
        row(&directory, "second"),
        "customer=c1 quota.monthly=5000000 since=2026-05-02 tier=pro"
    );
    assert_eq!(directory.held(), 0);
}

#[test]
fn a_slow_full_read_does_not_undo_newer_changes() {
    let directory = loaded("api_key,tier\na,free\nb,free");
    let slow = begin_under(POLICIES, &directory, Extent::All, "api_key,tier\na,basic").unwrap();
    read(&directory, Extent::Changes, "api_key,tier\na,pro\nc,pro").unwrap();
    slow.commit(false, 0, |_| ()).unwrap();
    assert_eq!(
        ["a", "b", "c"].map(|key| row(&directory, key)),
        ["tier=pro", "unknown", "tier=pro"]
    );

    let directory = loaded(ROWS);
    let slow =
        begin_under(POLICIES, &directory, Extent::All, &ROWS.replace("pro", "free")).unwrap();
    read(&directory, Extent::Changes, &format!("{HEADER}\nsecret-1,,,,\n")).unwrap();
    slow.commit(false, 0, |_| ()).unwrap();
    assert_eq!(row(&directory, "secret-1"), "unknown");
}

#[test]
fn a_read_of_changes_decides_terms_only_with_all_rows_of_their_customer() {
    let directory = loaded(&format!("{HEADER}\na,acme,free,2026-03-17,7\nb,acme,,,\n"));
    let change =
        |rows: &str| read(&directory, Extent::Changes, &format!("{HEADER}\n{rows}\n")).unwrap();
    let before = row(&directory, "b");

    let yielding = change("c,acme,,,");
    assert_eq!(
        (row(&directory, "c"), yielding.invalid.count, yielding.needs_full_read),
        (before.clone(), 0, false)
    );
    assert!(change("d,acme,free,2026-03-20,").needs_full_read);
    assert_eq!(row(&directory, "d"), before);

    assert!(!change("a,acme,pro,2026-03-17,\nb,acme,,,\nc,acme,,,\nd,,,,").needs_full_read);
    assert_eq!(row(&directory, "b"), "customer=acme since=2026-03-17 tier=pro");
}

#[test]
fn the_copy_restores_all_rows_without_their_keys() {
    let (directory, home) = (loaded(ROWS), tempfile::tempdir().unwrap());
    let path = home.path().join(cache::FILE);
    cache::write(fs::File::create(&path).unwrap(), &directory).unwrap();
    let bytes = fs::read(&path).unwrap();
    assert!(!String::from_utf8_lossy(&bytes).contains("secret"));

    let restore = |is_hashed| cache::read(&path, &config(is_hashed), parsed(POLICIES));
    let restored = restore(false).unwrap();
    assert_eq!(restored.outline(), directory.outline());
    for key in ["secret-1", "secret-2", "unknown"] {
        assert_eq!(row(&restored, key), row(&directory, key));
    }
    assert!(restore(true).is_err());
    fs::write(&path, &bytes[..bytes.len() - 1]).unwrap();
    assert!(restore(false).is_err());
}

#[test]
fn a_copy_of_version_1_opens_with_one_plan_for_each_customer() {
    let header = r#"{"version":1,"by":"api_key","is_hashed":false,"salt":[0,0,0,0,0,0,0,0,0,0,0,0,0,0,0,0],
        "columns":{"attributes":["customer","org","since","tier"],"limits":["monthly"]},"rows":2}"#;
    let mut bytes = (header.replace('\n', "") + "\n").into_bytes();
    for (key, text) in [("a", "acme|x|2026-03-17|pro|monthly=7"), ("b", "acme|y|2026-03-20||")] {
        bytes.extend(siphasher::sip128::SipHasher13::new().hash(key.as_bytes()).as_bytes());
        bytes.extend((text.len() as u16).to_le_bytes());
        bytes.extend(text.replace('|', "\0").as_bytes());
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, bytes).unwrap();

    let directory = cache::read(file.path(), &config(false), parsed(POLICIES)).unwrap();
    assert_eq!(
        row(&directory, "b"),
        "customer=acme org=y quota.monthly=7 since=2026-03-17 tier=pro"
    );
}

#[test]
fn a_spreadsheets_file_reads_like_a_clean_one() {
    for text in [
        "\u{feff}Customer,API Key,TIER,Since,Quota Monthly\r\nacme, k ,pro,3/17/2026,\"5,000\"\r\n,,,,\r\n",
        "sep=;\napi_key;customer;tier;since;quota_monthly;Notes;Notes;ip;\nk;acme;pro;17.03.2026;5 000;\"a\nb\";c;::1;\n",
    ] {
        assert_eq!(
            row(&loaded(text), "k"),
            "customer=acme quota.monthly=5000 since=2026-03-17 tier=pro"
        );
    }
}

#[test]
fn warnings_name_what_does_not_fit_the_policies() {
    let policies =
        format!("{POLICIES}override = [{{ match.suspended = 'true', quota.monthly = 0 }}]");
    let good = "api_key,customer,tier,since,quota.monthly,suspended,Notes,Key ID\nk,secret,pro,2026-03-17,5,false,x,1\n";
    let warnings = |text: &str| {
        let directory = Arc::new(Directory::new(&config(false)));
        begin_under(&policies, &directory, Extent::All, text)
            .unwrap()
            .commit(false, 0, |_| ())
            .unwrap()
            .warnings
            .join("\n")
    };

    assert_eq!(warnings(good), "");
    for (from, to, expected) in [
        ("tier", "Plan", "`Plan` is ignored, because nothing uses it: did you mean `tier`?"),
        ("since", "start", "needs `since`"),
        ("customer", "customer_id", "did you mean `customer`?"),
        ("quota.monthly", "quota.montly", "`quota.montly` is ignored"),
        (",pro,", ",Pro,", "another spelling of \"pro\""),
        ("false", "f", "`match` on `suspended` that no row"),
    ] {
        let found = warnings(&good.replace(from, to));
        assert!(found.contains(expected) && !found.contains("secret"), "{to}: {found}");
    }
}

#[test]
fn every_spelling_of_a_key_is_counted_as_its_row() {
    let customers = customers(&loaded(&format!("{ROWS}Token abc,acme,,,\n")));
    let counted = |key| {
        let sent = [("api_key", key)];
        let row = customers.find(&sent);
        assert!(row.is_found(), "{key}");
        row.added_to(&sent)[0].1.to_owned()
    };
    for key in [" secret-1", "Token secret-1", "api-key secret-1", "Bearer Bearer secret-1"] {
        assert_eq!(counted(key), "secret-1");
    }
    assert_eq!(counted("Bearer Token abc"), "Token abc");
}

#[test]
fn a_source_that_loses_its_customers_changes_nothing() {
    let directory = loaded(ROWS);
    let renamed = ROWS.replace("customer", "owner_id");
    assert!(read(&directory, Extent::All, &renamed).err().unwrap().contains("lost the column"));
    assert_eq!(row(&directory, "secret-1"), ACME);
}

#[test]
fn usage_under_a_removed_key_belongs_to_the_customer_that_it_names() {
    let directory = loaded(ROWS);
    read(&directory, Extent::All, &ROWS.replace("secret-1", "secret-9")).unwrap();
    for name in ["acme", "globex", "hooli"] {
        let sent = [("api_key", "secret-1"), ("customer", name)];
        let of_usage = customers(&directory).find_for_usage(&sent, 1);
        assert_eq!(describe(&of_usage, &sent), resolve(&directory, &sent));
    }
}

#[test]
fn a_row_without_a_customer_revokes_its_key_whatever_its_length() {
    for line in ["secret-2", "secret-2,", "secret-2,,,,,", "secret-2,,pro,2026-05-02,Globex, Inc"] {
        let directory = loaded(ROWS);
        read(&directory, Extent::All, &ROWS.replace("secret-2,globex,,2026-05-02,", line)).unwrap();
        assert_eq!(row(&directory, "secret-2"), "unknown", "{line}");
    }
}

#[test]
fn a_key_does_not_move_to_a_customer_without_a_date() {
    let directory = loaded(ROWS);
    let rows =
        format!("{HEADER}\nsecret-1,Acme,,,\nsecret-2,globex,,2026-05-02,\nnew,solo,pro,,\n");
    assert_eq!(read(&directory, Extent::All, &rows).unwrap().invalid.count, 2);
    assert_eq!([row(&directory, "secret-1"), row(&directory, "new")], [ACME, "unknown"]);
}

#[test]
fn another_encoding_harms_only_the_rows_that_it_changes() {
    let directory = loaded(ROWS);
    let file = tempfile::NamedTempFile::new().unwrap();
    let rows =
        b"api_key,customer,since,name\nk1,acme,2026-03-17,M\xfcller\nk2,M\xfcller,2026-03-17,\n";
    fs::write(&file, rows).unwrap();
    let needs = Needs::of(parsed(POLICIES), None).into();
    let mut reading = Reading::begin(&directory, Extent::All, needs);
    reading.read_file(file.path()).unwrap();

    let invalid = reading.commit(false, 0, |_| ()).unwrap().invalid.to_string();
    assert!(
        invalid.ends_with(
            "1 in total:\nline 3: `customer` is not valid UTF-8: save the file as UTF-8"
        ),
        "{invalid}"
    );
    assert_eq!(
        ["k1", "k2", "secret-1"].map(|key| row(&directory, key)),
        ["customer=acme since=2026-03-17", "unknown", "unknown"]
    );
}
