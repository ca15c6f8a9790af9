//! `tidegate policy plan` predicts real behavior, and shadow policies report what they would deny.

use std::{collections::BTreeMap, fmt::Write as _};

use serde_json::{Value, json};
use tidegate_tests::{
    binary,
    site::{Site, TestNode},
};

/// No window ends, and no bucket refills, while a test runs.
fn policies(all: u64, search: u64, gold: u64) -> String {
    format!(
        "[[policy]]\nname = 'api'\nkey = ['user']\ntier.gold.quota.all = {gold}\n\
         limit = [{{ name = 'all', quota = {all}, window = '400d', scope = 'global', consistency = 'strict' }}]\n\
         [[policy]]\nname = 'search'\nmatch = {{ route = '/search' }}\nkey = ['user']\n\
         limit = [{{ name = 'bucket', quota = {search}, window = '30d', algorithm = 'token-bucket' }}]\n"
    )
}

async fn start(site: &Site, name: &str, file: &str) -> TestNode {
    let spec = site.spec("eu", name);
    let config = site.config_alone(&spec, "kind = 'memory'").replace("policies.toml", file);
    site.serve_ready(&spec, &config).await
}

/// Runs `tidegate policy plan` from `policies.toml` to `new`, and returns its exit code and its JSON.
fn plan(site: &Site, new: &str, more: &[&str]) -> (Option<i32>, Value) {
    let [old, new] =
        ["policies.toml", new].map(|name| site.home().join(name).display().to_string());
    let output = binary::run(["policy", "plan", &old, &new, "--json"].iter().chain(more));
    let json = serde_json::from_slice(&output.stdout);
    (
        output.status.code(),
        json.unwrap_or_else(|_| panic!("{}", String::from_utf8_lossy(&output.stderr))),
    )
}

#[tokio::test]
async fn trace_plan_matches_real_nodes() {
    let site = Site::new(&policies(40, 10, 50));
    site.write("new.toml", &policies(30, 6, 90));
    let old = start(&site, "old", "policies.toml").await;
    let new = start(&site, "new", "new.toml").await;
    let (mut trace, mut expected) =
        ("time,user,tier,route,cost\n".to_owned(), BTreeMap::<_, [u64; 2]>::new());
    for n in 0..600_u64 {
        let user = (n * n + n / 7) % 13;
        let tier = if user % 4 == 0 { "gold" } else { "free" };
        let route = if n % 5 == 0 { "/search" } else { "/" };
        let user = format!("u{user}");
        let cost = 1 + n % 3;
        writeln!(trace, "1800000000.{n:03},{user},{tier},{route},{cost}").unwrap();
        let attributes = [("user", &*user), ("tier", tier), ("route", route)];
        let before = old.node.check(&attributes, cost).await;
        let after = new.node.check(&attributes, cost).await;
        if before.allowed != after.allowed {
            expected.entry(format!("user={user}")).or_default()[usize::from(after.allowed)] += 1;
        }
    }
    assert!(
        [0, 1].iter().all(|at| expected.values().any(|counts| counts[*at] > 0)),
        "{expected:?}"
    );
    let trace = site.write("trace.csv", &trace).display().to_string();
    let (code, response) = plan(&site, "new.toml", &["--trace", &trace]);
    let counts =
        |one: &Value| ["newly_denied", "newly_admitted"].map(|name| one[name].as_u64().unwrap());
    let callers = response["trace"]["callers"].as_array().unwrap().iter();
    let found: BTreeMap<_, _> =
        callers.map(|one| (one["caller"].as_str().unwrap().to_owned(), counts(one))).collect();
    assert_eq!((code, found), (Some(1), expected));

    // Table rows apply to both policy sets.
    let rows: String =
        (0..13).map(|user| format!("api,u{user},,\"{{\"\"all\"\": 0}}\"\n")).collect();
    let rows =
        site.write("rows.csv", &format!("policy,client,tier,quotas\n{rows}")).display().to_string();
    let (code, response) = plan(&site, "new.toml", &["--trace", &trace, "--rows", &rows]);
    assert_eq!((code, &response["trace"]["denied_old"]), (Some(0), &json!(600)));

    // A change that affects no request in the trace exits 0, so CI passes.
    site.write(
        "harmless.toml",
        &policies(40, 10, 50).replace("tier.gold", "tier.new.quota.all = 1\ntier.gold"),
    );
    assert_eq!(plan(&site, "harmless.toml", &["--trace", &trace]).0, Some(0));
    assert_eq!(plan(&site, "harmless.toml", &[]).0, Some(1));
}

#[tokio::test]
async fn shadow_denial_appears_in_response() {
    let site = Site::new(&policies(100, 1, 5).replace("match =", "shadow = true\nmatch ="));
    let node = &start(&site, "eu-0", "policies.toml").await;
    let node = &node.node;
    let caller = [("user", "ann"), ("route", "/search")];
    let first = node.check_raw(&caller, 1).await;
    assert!(first.header("tidegate-shadow").is_none() && first.json().get("would_deny").is_none());
    node.spend(&caller, 2).await;
    let response = node.check_raw(&caller, 1).await;
    assert_eq!((response.status, response.header("tidegate-shadow")), (200, Some("search/bucket")));
    assert_eq!(response.json()["would_deny"], json!({ "policy": "search", "limit": "bucket" }));
}
