//! Runs random histories of a source against a model that follows the manual, and shares no code with the directory.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    sync::Arc,
};

use rand::{
    RngExt as _, SeedableRng as _,
    rngs::StdRng,
    seq::{IndexedRandom as _, SliceRandom as _},
};

use super::{POLICIES, begin_under, config, customers, describe, parsed, resolve};
use crate::{Directory, cache, reading::Extent};

const TERMS: [&str; 3] = ["tier", "since", "quota.monthly"];
const VALUES: [&[&str]; 3] =
    [&["free", "pro", ""], &["2026-03-17", "2026-05-02"], &["", "", "7", "5000", "unlimited"]];
const KEYS: usize = 90;
const CUSTOMERS: usize = 30;

type Terms = [&'static str; 3];

#[derive(Debug, Clone)]
struct Row {
    key: String,
    customer: String,
    terms: Terms,
    is_damaged: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Loss {
    Removed,
    Revoked,
}

#[derive(Default, Clone)]
struct Model {
    /// The customer of each key. A customer's row without a key is listed under `*` and its name.
    rows: BTreeMap<String, String>,
    /// Each customer's terms, and whether its rows have ever agreed on them.
    terms: BTreeMap<String, (Terms, bool)>,
    held_rows: BTreeMap<String, Loss>,
    held_terms: BTreeSet<String>,
    removed_keys: BTreeMap<String, String>,
}

impl Row {
    fn id(&self) -> String {
        if self.key.is_empty() { format!("*{}", self.customer) } else { self.key.clone() }
    }
}

impl Model {
    /// Applies a full read, and returns whether it has a fault to report.
    fn read(&mut self, source: &[Row], accepts: bool) -> bool {
        let old = self.clone();
        let revoked: BTreeSet<_> =
            source.iter().filter(|row| row.customer.is_empty()).map(Row::id).collect();
        let named = || source.iter().filter(|row| !row.customer.is_empty());
        let valid = || named().filter(|row| !row.is_damaged);

        // Keys.
        let owners = |id: &str| {
            valid().filter(|row| row.id() == id).map(|row| &row.customer).collect::<BTreeSet<_>>()
        };
        let bad: Vec<_> =
            named().filter(|row| row.is_damaged || owners(&row.id()).len() > 1).collect();
        let is_bad = |id: &str| bad.iter().any(|row| row.id() == id);
        self.rows.retain(|id, _| is_bad(id) && !revoked.contains(id));
        let good = valid().filter(|row| !is_bad(&row.id()) && !revoked.contains(&row.id()));
        self.rows.extend(good.map(|row| (row.id(), row.customer.clone())));

        // Terms.
        let owners_of_bad =
            bad.iter().flat_map(|row| [&row.customer].into_iter().chain(old.rows.get(&row.id())));
        let doubtful: BTreeSet<_> = owners_of_bad.collect();
        let mut has_fault = !bad.is_empty();
        let mut settled = BTreeSet::new();
        for customer in valid().map(|row| &row.customer).collect::<BTreeSet<_>>() {
            let filled = [0, 1, 2].map(|at| {
                let values =
                    valid().filter(|row| row.customer == *customer).map(|row| row.terms[at]);
                values.filter(|value| !value.is_empty()).collect::<BTreeSet<_>>()
            });
            let disagrees = filled.iter().any(|values| values.len() > 1) || filled[1].is_empty();
            has_fault |= disagrees;
            let is_good = !disagrees && !doubtful.contains(customer);
            if is_good || !old.terms.get(customer).is_some_and(|(_, was_good)| *was_good) {
                let chosen = filled.map(|values| values.first().copied().unwrap_or(""));
                self.terms.insert(customer.clone(), (chosen, is_good));
                settled.insert(customer.clone());
            }
        }

        self.hold_back(&old, source, &revoked, &settled, accepts);
        let in_use: BTreeSet<_> = self
            .rows
            .values()
            .chain(named().map(|row| &row.customer))
            .chain(doubtful)
            .cloned()
            .collect();
        self.terms.retain(|customer, _| in_use.contains(customer));
        self.held_terms.retain(|customer| in_use.contains(customer));
        self.removed_keys.extend(
            old.rows
                .iter()
                .filter(|(id, _)| !self.rows.contains_key(*id))
                .map(|(id, name)| (id.clone(), name.clone())),
        );
        has_fault || !self.held_rows.is_empty() || !self.held_terms.is_empty()
    }

    fn hold_back(
        &mut self,
        old: &Self,
        source: &[Row],
        revoked: &BTreeSet<String>,
        settled: &BTreeSet<String>,
        accepts: bool,
    ) {
        let is_present = |customer: &str| source.iter().any(|row| row.customer == customer);
        let lost: BTreeMap<_, _> = old
            .rows
            .iter()
            .filter(|(id, customer)| {
                !self.rows.contains_key(*id) && !(id.starts_with('*') && is_present(customer))
            })
            .map(|(id, _)| {
                (id.clone(), if revoked.contains(id) { Loss::Revoked } else { Loss::Removed })
            })
            .collect();
        let is_emptied = |customer: &&String| {
            old.terms.get(*customer).is_some_and(|(was, _)| {
                (0..3).any(|at| !was[at].is_empty() && self.terms[*customer].0[at].is_empty())
            })
        };
        let emptied: BTreeSet<_> = settled.iter().filter(is_emptied).cloned().collect();

        // Each affected row counts once, as held already, newly lost, or newly revoked.
        let kind = |id: &String| match (lost.get(id), old.held_rows.get(id)) {
            (Some(_), Some(Loss::Revoked)) | (Some(Loss::Removed), Some(_)) => Some(0),
            (Some(Loss::Removed), None) => Some(1),
            (Some(Loss::Revoked), _) => Some(2),
            (None, _) => emptied
                .get(&old.rows[id])
                .map(|customer| usize::from(!old.held_terms.contains(customer))),
        };
        let [held, new, revocations] =
            [0, 1, 2].map(|wanted| old.rows.keys().filter(|id| kind(id) == Some(wanted)).count());
        let is_large = |count: usize| count > 10 && 4 * count > old.rows.len();
        let holds = [
            held > 0 && !accepts && is_large(held + new + revocations),
            new > 0 && is_large(new + revocations),
            is_large(revocations),
        ];

        let has_row = |id: &String| {
            source.iter().any(|row| {
                row.id() == *id && !row.is_damaged && self.rows.get(id) == Some(&row.customer)
            })
        };
        let is_repeated = |id: &String| {
            source.iter().any(|row| {
                row.id() == *id && self.rows.get(id) != Some(&row.customer)
                    || row.id() == *id && row.is_damaged
            })
        };
        self.held_rows = old.held_rows.clone();
        self.held_rows
            .retain(|id, _| self.rows.contains_key(id) && (!has_row(id) || is_repeated(id)));
        for (id, loss) in lost.iter().filter(|(id, _)| kind(id).is_some_and(|kind| holds[kind])) {
            self.rows.insert(id.clone(), old.rows[id].clone());
            let was_revoked = old.held_rows.get(id) == Some(&Loss::Revoked);
            self.held_rows.insert(id.clone(), if was_revoked { Loss::Revoked } else { *loss });
        }
        self.held_terms.retain(|customer| !settled.contains(customer));
        for customer in emptied
            .into_iter()
            .filter(|customer| holds[usize::from(!old.held_terms.contains(customer))])
        {
            let (terms, is_good) = self.terms.get_mut(&customer).unwrap();
            *terms = [0, 1, 2].map(|at| {
                if terms[at].is_empty() { old.terms[&customer].0[at] } else { terms[at] }
            });
            *is_good = true;
            self.held_terms.insert(customer);
        }
    }

    fn describe(&self, customer: &str) -> String {
        let terms = self.terms.get(customer).map_or([""; 3], |(terms, _)| *terms);
        let mut pairs: Vec<_> =
            TERMS.into_iter().zip(terms).chain([("customer", customer)]).collect();
        pairs.sort_unstable();
        pairs.retain(|(_, value)| !value.is_empty());
        pairs.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
    }
}

/// Changes the source as operators, applications and broken scripts do.
fn change(source: &mut Vec<Row>, random: &mut StdRng) {
    let key = format!("k{}", random.random_range(0..KEYS));
    let customer = format!("c{}", random.random_range(0..CUSTOMERS));
    let terms = VALUES.map(|values| *values.choose(random).unwrap());
    let (at, column) = (random.random_range(0..source.len()), random.random_range(0..3));
    let owner = source[at].customer.clone();
    let known = source.iter().find(|row| row.customer == customer).map(|row| row.terms);

    match random.random_range(0..20) {
        0..=4 if source.iter().all(|row| row.key != key) => {
            let terms =
                known.map_or(terms, |known| if random.random_bool(0.3) { [""; 3] } else { known });
            source.push(Row { key, customer, terms, is_damaged: false });
        }
        5 => source.push(Row {
            key: String::new(),
            customer,
            terms: known.unwrap_or(terms),
            is_damaged: false,
        }),
        6 | 7 => source[at].key = key,
        8 if source.len() > 1 => drop(source.remove(at)),
        9 if !source[at].key.is_empty() => source[at].customer.clear(),
        10..=13 => source
            .iter_mut()
            .filter(|row| row.customer == owner)
            .for_each(|row| row.terms[column] = terms[column]),
        14 => source[at].terms[column] = terms[column],
        15 => source[at].is_damaged = true,
        16 | 17 => {
            let of_owner = source.iter_mut().filter(|row| row.customer == owner);
            of_owner.for_each(|row| (row.terms, row.is_damaged) = (terms, false));
        }
        _ => {}
    }
}

/// What a bad read makes of the source.
fn spoil(source: &mut Vec<Row>, random: &mut StdRng) {
    let from = random.random_range(1..=source.len());
    let kind = random.random_range(0..3);
    for row in &mut source[from..] {
        match kind {
            0 => row.terms[0] = "",
            1 if !row.key.is_empty() => row.customer.clear(),
            _ => {}
        }
    }
    if kind == 2 {
        source.truncate(from);
    }
}

fn text_of(source: &[Row], random: &mut StdRng) -> String {
    let line = |Row { key, customer, terms: [tier, since, quota], is_damaged }: &Row| {
        format!("{key},{customer},{tier},{since},{}\n", if *is_damaged { "5k" } else { quota })
    };
    let mut lines: Vec<_> = source.iter().map(line).collect();
    lines.shuffle(random);
    format!("api_key,customer,{}\nunused,unused,,2026-01-01,\n{}", TERMS.join(","), lines.concat())
}

fn run(seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let copy = tempfile::NamedTempFile::new().unwrap();
    let mut directory = Arc::new(Directory::new(&config(false)));
    let mut model = Model::default();
    let unused = Row {
        key: "unused".into(),
        customer: "unused".into(),
        terms: ["", "2026-01-01", ""],
        is_damaged: false,
    };
    let first = |n: usize| Row {
        key: format!("k{n}"),
        customer: format!("c{}", n / 2),
        terms: ["pro", "2026-03-17", "7"],
        is_damaged: false,
    };
    let mut source: Vec<_> = (0..random.random_range(5..50)).map(first).collect();

    for step in 0..30 {
        (0..random.random_range(0..4)).for_each(|_| change(&mut source, &mut random));
        let mut seen = source.clone();
        match random.random_range(0..12) {
            0 => spoil(&mut seen, &mut random),
            1 => {
                spoil(&mut source, &mut random);
                seen.clone_from(&source);
            }
            2 if step > 0 => {
                cache::write(File::create(&copy).unwrap(), &directory).unwrap();
                directory = cache::read(copy.path(), &config(false), parsed(POLICIES)).unwrap();
            }
            _ => {}
        }

        let accepts = random.random_bool(0.15);
        let reading =
            begin_under(POLICIES, &directory, Extent::All, &text_of(&seen, &mut random)).unwrap();
        let report = reading.commit(accepts, step, |_| ()).unwrap();
        seen.push(unused.clone());
        let has_fault = model.read(&seen, accepts);

        let context = format!("seed {seed}, step {step}");
        assert_eq!(report.invalid.count > 0 || directory.held() > 0, has_fault, "{context}");
        for key in (0..KEYS).map(|n| format!("k{n}")) {
            let sent = [("api_key", &*key)];
            let expected =
                model.rows.get(&key).map_or("unknown".into(), |customer| model.describe(customer));
            assert_eq!(resolve(&directory, &sent), expected, "{context}, {key}");

            let billed = describe(&customers(&directory).find_for_usage(&sent, step), &sent);
            let owner = model.rows.get(&key).or_else(|| model.removed_keys.get(&key));
            assert_eq!(
                billed.split(' ').next().unwrap().strip_prefix("customer="),
                owner.map(String::as_str),
                "{context}, {key}"
            );
        }
        for customer in (0..CUSTOMERS).map(|n| format!("c{n}")) {
            assert_eq!(
                resolve(&directory, &[("customer", &customer)]),
                model.describe(&customer),
                "{context}"
            );
        }
    }
}

/// `DIRECTORY_SEEDS` runs more histories.
#[test]
fn random_histories_match_the_model() {
    let seeds = std::env::var("DIRECTORY_SEEDS").map_or(6, |text| text.parse().unwrap());
    (0..seeds).for_each(run);
}
