//! `tidegate policy plan` lists changes and invalid rows, and shadow policies report what they would deny.

use serde_json::{Value, json};
use tidegate_tests::{binary, site::Site};

/// No window ends, and no bucket refills, while a test runs.
fn policies(all: u64, search: u64, gold: u64) -> String {
    format!(
        "[[policy]]\nname = 'api'\nkey = ['user']\ntier.gold.quota.all = {gold}\n\
         limit = [{{ name = 'all', quota = {all}, window = '400d', scope = 'global', consistency = 'strict' }}]\n\
         [[policy]]\nname = 'search'\nmatch = {{ route = '/search' }}\nkey = ['user']\n\
         limit = [{{ name = 'bucket', quota = {search}, window = '30d', algorithm = 'token-bucket' }}]\n"
    )
}

/// Runs `tidegate policy plan` from `policies.toml` to `new`. Returns its exit code, its JSON and its warnings.
fn plan(site: &Site, new: &str, options: &[&str]) -> (Option<i32>, Value, String) {
    let old = site.home().join("policies.toml").display().to_string();
    let new = site.write("new.toml", new).display().to_string();
    let output = binary::run(["policy", "plan", &old, &new, "--json"].iter().chain(options));

    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    let json = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{stderr}"));
    (output.status.code(), json, stderr)
}

#[test]
fn exit_code_says_whether_the_policies_differ() {
    let site = Site::new(&policies(40, 10, 50));

    let (code, response, _) = plan(&site, &policies(40, 10, 50), &[]);
    assert_eq!((code, response), (Some(0), json!({ "changes": [], "warnings": [] })));

    let (code, response, _) = plan(&site, &policies(30, 10, 50), &[]);
    assert_eq!(code, Some(1));
    assert!(response["changes"].to_string().contains("→ 30"), "{response}");
}

#[test]
fn renaming_a_limit_changes_no_tier() {
    let site = Site::new(&policies(40, 10, 50));
    let renamed = policies(40, 10, 50)
        .replace("name = 'all'", "name = 'total', id = 'all'")
        .replace("quota.all", "quota.total");

    let (_, response, _) = plan(&site, &renamed, &[]);
    let changes = ["policy \"api\" changes", "  limit \"all\" is renamed to \"total\""];
    assert_eq!(response, json!({ "changes": changes, "warnings": [] }));
}

#[test]
fn warns_about_what_checks_must_send() {
    let old = "[[policy]]\nname = 'api'\nkey = ['user']\nlabels = ['user']\n\
        limit = [{ name = 'l', quota = 9, window = 'month', unit = 'tokens', billed = false }]\n";
    let billed = old.replace("false", "true");
    let anchored = old.replace("unit =", "anchor = 'since', unit =");
    let added = |settings: &str| {
        format!(
            "{old}[[policy]]\nname = 'more'\n{settings}\nlimit = [{{ name = 'l', quota = 1, window = '1h' }}]"
        )
    };
    let in_shadow = anchored.replace("key =", "shadow = true\nkey =");
    let cases: [(&str, String, &[&str]); 11] = [
        (old, anchored.clone(), &["without a billing date in `since` will be rejected"]),
        (&anchored, anchored.replace("= 9", "= 8"), &[]),
        (old, in_shadow, &[]),
        (old, billed.clone(), &["checks without `user` will be rejected"]),
        (&billed, billed.replace("= 9", "= 8"), &[]),
        (old, old.replace("tokens", "bytes"), &["\"bytes\" is new", "unit \"tokens\" any more"]),
        (old, added("key = ['tenant']"), &["attribute `tenant`"]),
        (old, added("key = ['user']\nmatch.plan = 'free'"), &["attribute `plan`"]),
        (old, added("key = ['id']\nmatch.route = '/items/{id}'"), &["attribute `route`"]),
        (old, added("key = ['tenant']\nshadow = true"), &[]),
        (old, added("key = ['user']"), &[]),
    ];
    for (old, new, expected) in cases {
        let (_, response, _) = plan(&Site::new(old), &new, &[]);
        let warnings = response["warnings"].as_array().unwrap().iter().filter_map(Value::as_str);
        let found: Vec<_> = warnings.filter(|text| text.contains("checks ")).collect();
        assert_eq!(found.len(), expected.len(), "{new}\n{found:?}");
        for (text, expected) in found.iter().zip(expected) {
            assert!(text.contains(expected), "{text}");
            assert!(
                response["changes"]
                    .as_array()
                    .unwrap()
                    .contains(&json!(format!("warning: {text}")))
            );
        }
    }
}

#[test]
fn renaming_a_tier_warns_about_its_rows() {
    let site = Site::new(&policies(40, 10, 50));
    let rows = site.write("rows.csv", "policy,client,tier,quotas\napi,ann,gold,\n");
    let renamed = policies(40, 10, 50).replace("tier.gold", "tier.premium");

    let (_, _, warnings) = plan(&site, &renamed, &["--rows", &rows.display().to_string()]);
    assert!(warnings.contains("new.toml") && warnings.contains("gold"), "{warnings}");
    assert!(!warnings.contains("policies.toml"), "{warnings}");
}

#[tokio::test]
async fn shadow_denial_appears_in_response() {
    let site = Site::new(&policies(100, 1, 5).replace("match =", "shadow = true\nmatch ="));
    let spec = site.spec("eu", "eu-0");
    let node = site.serve_ready(&spec, &site.config_alone(&spec, "kind = 'memory'")).await;
    let node = &node.node;
    let caller = [("user", "ann"), ("route", "/search")];
    let first = node.check_raw(&caller, 1).await;
    assert!(first.header("tidegate-shadow").is_none() && first.json().get("would_deny").is_none());
    node.spend(&caller, 2).await;
    let response = node.check_raw(&caller, 1).await;
    assert_eq!((response.status, response.header("tidegate-shadow")), (200, Some("search/bucket")));
    assert_eq!(response.json()["would_deny"], json!({ "policy": "search", "limit": "bucket" }));
}
