//! A prepaid LLM plan across three regions: a `strict` budget per billing month, with reservations and credits.

use futures_util::future::join_all;
use hyper::Method;
use serde_json::{Value, json};
use tidegate_tests::{
    SOON,
    cluster::{Cluster, ClusterBuilder},
    ensure, eventually,
    http::HttpResponse,
    node::NodeClient,
};
use time::{Duration, OffsetDateTime};

const POLICIES: &str = r#"
[[policy]]
name = "prepaid"
key = ["customer"]
[[policy.limit]]
name = "tokens"
quota = 1000
window = "month"
anchor = "billing_date"
consistency = "strict"
wait = "5s"
"#;

struct Customer {
    name: String,
    billing_date: String,
}

impl Customer {
    fn new(name: &str, billing_day: u8) -> Self {
        Self { name: name.into(), billing_date: format!("2024-01-{billing_day:02}") }
    }

    fn attributes(&self) -> [(&str, &str); 2] {
        [("customer", &self.name), ("billing_date", &self.billing_date)]
    }

    fn body(&self, mut fields: Value) -> String {
        fields["attributes"] = json!({ "customer": self.name, "billing_date": self.billing_date });
        fields.to_string()
    }

    async fn reserve(&self, node: &NodeClient, cost: u64) -> HttpResponse {
        let body = self.body(json!({ "cost": cost, "ttl_ms": 600_000 }));
        node.request(Method::POST, "/v1/reserve", &[], body).await
    }

    async fn wait_for_balance(&self, cluster: &Cluster, used: u64, quota: u64) {
        for node in cluster.nodes() {
            eventually(SOON, &format!("{} shows {used} of {quota}", node.name), async || {
                let usage = node.usage(&self.attributes()).await?;
                ensure(usage["used"] == used && usage["quota"] == quota, || usage.to_string())
            })
            .await;
        }
    }
}

async fn settle(node: &NodeClient, reserved: &HttpResponse, actual: u64) {
    assert_eq!(reserved.status, 200, "{}", reserved.text());
    let body = json!({ "reservation": reserved.json()["reservation"], "actual": actual });
    let response = node.request(Method::POST, "/v1/settle", &[], body.to_string()).await;
    assert_eq!(response.status, 200, "{}", response.text());
}

async fn start() -> Cluster {
    let builder = ClusterBuilder::new(&["eu", "us", "ap"], POLICIES).redis(1).far_apart();
    let cluster = builder.start().await;
    cluster.wait_until_recovered().await;
    cluster
}

/// The day of the month, this many days from now.
fn day_in(days: i64) -> u8 {
    (OffsetDateTime::now_utc() + Duration::days(days)).day()
}

#[tokio::test]
async fn budget_and_top_up_are_spent_exactly_despite_a_lost_region() {
    let mut cluster = start().await;
    // One billing month has just begun, and the other is about to end.
    let customers = [Customer::new("early", day_in(0)), Customer::new("late", day_in(5))];

    for customer in &customers {
        let [eu, us, ap] = ["eu-0", "us-0", "ap-0"].map(|name| cluster.node(name));

        // An open reservation holds its units in every region, and settling frees the unused ones.
        let reserved = customer.reserve(eu, 800).await;
        customer.wait_for_balance(&cluster, 800, 1_000).await;
        assert_eq!(customer.reserve(us, 600).await.status, 429);
        settle(eu, &reserved, 300).await;
        customer.wait_for_balance(&cluster, 300, 1_000).await;
        settle(us, &customer.reserve(us, 600).await, 600).await;

        // A top-up in one region can be spent in another.
        let top_up = customer.body(json!({ "amount": 500 }));
        let response = eu.request_admin(Method::POST, "/v1/credit", top_up).await.unwrap();
        assert_eq!(response.status, 200, "{}", response.text());
        customer.wait_for_balance(&cluster, 900, 1_500).await;
        settle(ap, &customer.reserve(ap, 600).await, 200).await;
        customer.wait_for_balance(&cluster, 1_100, 1_500).await;
    }

    cluster.kill_region("eu").await;
    cluster.redis("eu").wipe().await;
    cluster.start_all().await;
    cluster.wait_until_recovered().await;

    for customer in &customers {
        let eu = cluster.node("eu-0");
        assert_eq!(customer.reserve(eu, 401).await.status, 429);
        settle(eu, &customer.reserve(eu, 400).await, 400).await;
        customer.wait_for_balance(&cluster, 1_500, 1_500).await;
        for node in cluster.nodes() {
            assert_eq!(customer.reserve(node, 1).await.status, 429, "{}", node.name);
        }
    }
    cluster.stop().await;
}

#[tokio::test]
async fn exactly_one_of_three_competing_reservations_succeeds() {
    let cluster = start().await;

    let round = async |number: u32| {
        let customer = Customer::new(&number.to_string(), day_in(0));
        let responses = join_all(cluster.nodes().map(|node| customer.reserve(node, 600))).await;
        responses.iter().filter(|response| response.status == 200).count()
    };

    assert_eq!(join_all((0..15).map(round)).await, [1; 15]);
    cluster.stop().await;
}
