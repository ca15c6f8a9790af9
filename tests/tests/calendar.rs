//! Calendar day, week and month windows on real nodes, checked against an independent calculation. Includes a DST
//! change that skips midnight.

use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::Value;
use tidegate_tests::{
    SOON,
    cluster::ClusterBuilder,
    ensure, eventually,
    node::NodeClient,
    site::{Site, redis_store},
    skewed_redis::SkewedRedis,
};
use time::{Date, Month, OffsetDateTime, Weekday};

const KEY: [(&str, &str); 1] = [("api_key", "k")];
const DAY: i64 = 86_400;

const REGIONAL: &str = r#"
[[policy]]
name = "api"
key = ["api_key"]
[[policy.limit]]
name = "day"
quota = 100
window = "day"
scope = "region"
time_zone = "Europe/Zurich"
[[policy.limit]]
name = "week"
quota = 200
window = "week"
scope = "region"
time_zone = "Asia/Kathmandu"
[[policy.limit]]
name = "month"
quota = 300
window = "month"
scope = "region"
time_zone = "Europe/Zurich"
[[policy.limit]]
name = "universal"
quota = 400
window = "month"
scope = "region"
"#;

/// The expected window: its number, and its start and end in seconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Expected {
    number: i64,
    begins: i64,
    ends: i64,
}

/// Returns Zurich's UTC offset. EU summer time runs from the last Sunday in March to the last Sunday in October,
/// changing at 01:00 UTC.
fn zurich_ahead(at: i64) -> i64 {
    let year = date_of(at).year();
    let last_sunday = |month: Month| {
        let mut day = Date::from_calendar_date(year, month, 31).expect("both have 31");
        while day.weekday() != Weekday::Sunday {
            day = day.previous_day().expect("in range");
        }
        seconds_of(day) + 3_600
    };
    let summer = last_sunday(Month::March)..last_sunday(Month::October);
    if summer.contains(&at) { 7_200 } else { 3_600 }
}

/// The date in UTC at an instant.
fn date_of(at: i64) -> Date {
    OffsetDateTime::from_unix_timestamp(at).expect("in range").date()
}

/// When a date begins in UTC.
fn seconds_of(date: Date) -> i64 {
    date.midnight().assume_utc().unix_timestamp()
}

/// Builds the window between local midnight on `first` and on `next`. `ahead` gives the UTC offset.
fn window(number: i64, first: Date, next: Date, ahead: impl Fn(i64) -> i64) -> Expected {
    // No DST change falls within a few hours of these midnights.
    let local = |date: Date| seconds_of(date) - ahead(seconds_of(date));
    Expected { number, begins: local(first), ends: local(next) }
}

fn expected(limit: &str, now: i64) -> Expected {
    let month_of = |date: Date, ahead: fn(i64) -> i64| {
        let first = date.replace_day(1).expect("there is a first");
        let next = (first + time::Duration::days(31)).replace_day(1).expect("there is a first");
        let number = i64::from(first.year() - 1970) * 12 + i64::from(u8::from(first.month())) - 1;
        window(number, first, next, ahead)
    };
    match limit {
        "day" => {
            let today = date_of(now + zurich_ahead(now));
            let number = seconds_of(today) / DAY;
            window(number, today, today.next_day().expect("in range"), zurich_ahead)
        }
        "week" => {
            let ahead = |_| 5 * 3_600 + 45 * 60;
            let today = date_of(now + ahead(now));
            let monday =
                today - time::Duration::days(today.weekday().number_days_from_monday().into());
            // 1970 began with a Thursday.
            let number = (seconds_of(monday) / DAY + 3) / 7;
            window(number, monday, monday + time::Duration::WEEK, ahead)
        }
        "month" => month_of(date_of(now + zurich_ahead(now)), zurich_ahead),
        _ => month_of(date_of(now), |_| 0),
    }
}

#[expect(clippy::disallowed_methods, reason = "the expected windows depend on the machine's clock")]
fn now() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970");
    i64::try_from(since.as_millis()).expect("a few")
}

/// Asserts that a limit in a response has the expected window. The request was made between `from` and `to`, in Unix
/// milliseconds.
fn assert_window(limit: &Value, name: &str, from: i64, to: i64) {
    let Expected { number, begins, ends } = expected(name, from / 1_000);
    let number_of =
        |field: &str| limit[field].as_i64().unwrap_or_else(|| panic!("{field}: {limit}"));
    assert_eq!(number_of("window_id"), number, "{limit}");
    assert_eq!(number_of("window_ms"), (ends - begins) * 1_000, "{limit}");
    let reset = number_of("reset_after_ms");
    let left = |at: i64| ends * 1_000 - at;
    // Cluster time tracks the system clock to within a few milliseconds.
    assert!((left(to) - 1_000..=left(from) + 1_000).contains(&reset), "{reset} of {limit}");
}

#[tokio::test]
async fn window_lengths_follow_the_calendar() {
    let site = Site::new(REGIONAL);
    let spec = site.spec("eu", "eu-0");
    let served = site.serve_ready(&spec, &site.config_alone(&spec, "kind = \"memory\"")).await;
    let names = ["day", "week", "month", "universal"];
    let all = |at: i64| names.map(|name| expected(name, at / 1_000));
    loop {
        let from = now();
        let response = served.node.check_raw(&KEY, 3).await;
        let usages = served.node.usages(&KEY).await.expect("there are some");
        let to = now();
        // Retry if a window ended during the request.
        if all(from - 1_000) != all(to + 1_000) {
            continue;
        }
        let body = response.json();
        for (at, name) in names.into_iter().enumerate() {
            let limit = &body["limits"][at];
            assert_eq!((&limit["name"], &limit["used"]), (&name.into(), &3.into()), "{limit}");
            assert_window(limit, name, from, to);
            assert_window(&usages[at], name, from, to);
        }
        let quotas = [100, 200, 300, 400];
        let policies: Vec<_> = names
            .into_iter()
            .zip(quotas)
            .zip(all(from))
            .map(|((name, q), e)| format!("\"{name}\";q={q};w={}", e.ends - e.begins))
            .collect();
        assert_eq!(response.header("ratelimit-policy"), Some(&*policies.join(", ")));
        let state = response.header("ratelimit").expect("it has the header").to_owned();
        let resets = state.split("t=").skip(1).map(|text| {
            let digits: String = text.chars().take_while(char::is_ascii_digit).collect();
            digits.parse::<i64>().expect("a number")
        });
        let resets: Vec<_> = resets.collect();
        assert_eq!(resets.len(), names.len(), "{state}");
        for (reset, expected) in resets.into_iter().zip(all(from)) {
            assert!((reset - (expected.ends - from / 1_000)).abs() <= 2, "{state}");
        }
        break;
    }
    served.stop().await;
}

const OVER_MIDNIGHT: &str = r#"
[[policy]]
name = "exact"
match = { route = "/exact" }
key = ["api_key"]
[[policy.limit]]
name = "day"
quota = 200
window = "day"
time_zone = "Asia/Beirut"
scope = "global"
consistency = "strict"
[[policy]]
name = "about"
match = { route = "/about" }
key = ["api_key"]
[[policy.limit]]
name = "day"
quota = 10
window = "day"
time_zone = "Asia/Beirut"
scope = "global"
"#;

const ABOUT: [(&str, &str); 2] = [("api_key", "k"), ("route", "/about")];
const EXACT: [(&str, &str); 2] = [("api_key", "k"), ("route", "/exact")];

/// 2027-03-27T22:00:00Z: in Beirut 24:00 of the 27th and 1:00 of the 28th.
const CHANGE: i64 = 1_806_184_800;
/// 2027-03-27, in days since 1970.
const LAST_DAY: u64 = 20_904;

/// Sends a check and returns the window's ID, length and remaining time, the last two in milliseconds.
async fn day_at(node: &NodeClient) -> (u64, u64, u64) {
    let check = node.check_raw(&ABOUT, 1).await.json();
    let limit = &check["limits"][0];
    let of = |field: &str| limit[field].as_u64().unwrap_or_else(|| panic!("{limit}"));
    (of("window_id"), of("window_ms"), of("reset_after_ms"))
}

#[tokio::test]
async fn day_rolls_over_when_dst_skips_midnight() {
    let mut stores = Vec::new();
    for _ in 0..2 {
        stores.push(SkewedRedis::start().await.expect("redis-server"));
    }
    // Cluster time follows the stores' clocks. They must agree, or `strict` is suspended.
    let ahead = CHANGE - 40 - stores[0].true_time().await;
    for store in &stores {
        store.set_ahead(ahead).await;
    }
    let store = |at: usize| redis_store(&stores[at].url(), "timeout = '1s'\nbreaker.p95 = 'off'");
    let builder = ClusterBuilder::new(&["eu", "us"], OVER_MIDNIGHT);
    let cluster = builder.store("eu", 1, &store(0)).store("us", 1, &store(1)).start().await;
    let of = |at: usize| cluster.node(["eu-0", "us-0"][at]);

    // The last seconds of a 24-hour day.
    assert_eq!(of(0).spend(&ABOUT, 5).await, 5);
    cluster.wait_for_usage(&ABOUT, &[("eu", 5), ("us", 0)]).await;
    assert_eq!(of(1).spend(&ABOUT, 5).await, 5);
    let (window_id, window, left) = day_at(of(1)).await;
    assert_eq!((window_id, window), (LAST_DAY, 86_400_000));
    assert!(left < 40_000, "{left}");
    assert!(!of(1).check(&ABOUT, 1).await.allowed, "ten are used");
    eventually(SOON, "strict serves", async || {
        let other = of(0).try_check(&[("api_key", "other"), ("route", "/exact")]).await?;
        ensure(other.allowed, || format!("{other:?}"))
    })
    .await;
    assert_eq!(of(0).spend(&EXACT, 10).await, 10);

    // In both regions, the next day starts at 01:00 and lasts 23 hours.
    for node in [of(0), of(1)] {
        eventually(2 * SOON, "the next day", async || {
            let (window_id, window, left) = day_at(node).await;
            ensure(window_id == LAST_DAY + 1, || format!("{window_id}"))?;
            assert_eq!(window, 82_800_000);
            assert!((82_700_000..=82_800_000).contains(&left), "{left}");
            Ok(())
        })
        .await;
    }
    let response = of(0).check_raw(&ABOUT, 1).await;
    assert_eq!(response.header("ratelimit-policy"), Some("\"day\";q=10;w=82800"));

    // The new day's quota is spent to the last unit, and no more, most of it in a region that had none at first.
    let mut admitted = of(1).spend(&EXACT, 20).await;
    eventually(SOON, "all units are transferred and spent", async || {
        admitted += of(0).spend(&EXACT, 5).await;
        ensure(admitted >= 200, || format!("{admitted}"))
    })
    .await;
    assert_eq!(admitted + of(0).spend(&EXACT, 5).await + of(1).spend(&EXACT, 5).await, 200);
    let usage = of(0).usage(&EXACT).await.expect("there is one");
    assert_eq!(
        (&usage["window_id"], &usage["window_ms"]),
        (&(LAST_DAY + 1).into(), &82_800_000.into())
    );
}
