//! The test double, and the nodes of a client without a URL.

use std::{env, process::Command};

use super::*;
use crate::{Charge, OnFailure, Outcome, ReserveOptions, TestDouble};

#[tokio::test]
async fn the_double_serves_every_method_and_records_the_checks() {
    let double = TestDouble::new();
    let client = double.client();
    let charge = Charge::new(&[("user", "a")]).cost(2).costs(&[("tokens", 9)]);
    assert_eq!(client.check(charge).await.outcome(), Outcome::Admitted);
    client.reserve(charge, ReserveOptions::default()).await.unwrap().settle().await;
    assert!(client.send_check(charge).await.unwrap().allowed);
    assert!(client.report(charge).await.unwrap().allowed);
    assert_eq!(client.batch(&[charge; 2]).await.unwrap().len(), 2);
    client.refund(charge, 1).await.unwrap();
    client.reset(&[], "minute", None).await.unwrap();
    client.usage(&[]).await.unwrap();
    client.close().await;

    let checks = double.checks();
    assert_eq!(checks.len(), 6);
    assert!(checks.iter().all(|it| (it.cost, it.costs["tokens"]) == (2, 9)));
}

#[tokio::test]
async fn the_double_denies_or_is_unavailable() {
    let double = TestDouble::new();
    let client = double.client();
    double.deny("minute", Duration::from_secs(30));
    let denial = client.reserve(&[], ReserveOptions::default()).await.unwrap_err();
    assert_eq!(denial.to_string(), r#"The limit "minute" is used up. Try again in 30 seconds."#);
    assert_eq!(client.check(&[]).await.status(), 429);

    double.be_unavailable();
    assert_eq!(client.check(&[]).await.status(), 200);
    let closed = Client::builder().test_double(&double).on_failure(OnFailure::Closed);
    assert_eq!(closed.build().unwrap().check(&[]).await.status(), 503);

    double.admit();
    assert_eq!(client.check(&[]).await.outcome(), Outcome::Admitted);
}

#[test]
fn without_a_node_the_url_comes_from_the_environment() {
    let urls = |builder: ClientBuilder<'_>| {
        builder.build().map(|it| Vec::from_iter(it.health().into_iter().map(|node| node.url)))
    };
    match env::var("EXPECTED_NODES").as_deref() {
        Ok("none") => {
            assert!(urls(Client::builder()).unwrap_err().to_string().contains("TIDEGATE_URL"));
        }
        Ok(_) => {
            assert_eq!(urls(Client::builder()).unwrap(), ["unix:a", "unix:b"]);
            assert_eq!(urls(Client::builder().node("unix:c")).unwrap(), ["unix:c"]);
        }
        // A test cannot set a variable in its own process.
        Err(_) => {
            for (expected, list) in [("none", ""), ("two", "unix:a, unix:b,")] {
                let output = Command::new(env::current_exe().unwrap())
                    .arg("the_url_comes_from_the_environment")
                    .envs([("EXPECTED_NODES", expected), ("TIDEGATE_URL", list)])
                    .output()
                    .unwrap();
                assert!(output.status.success(), "{output:?}");
            }
        }
    }
}
