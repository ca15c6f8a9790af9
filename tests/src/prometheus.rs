//! A Prometheus server that scrapes nodes and evaluates the rules in `deploy/prometheus/alerts.yaml`.

use std::{ffi::OsString, fmt::Write as _, fs, path::Path, time::Duration};

use hyper::Method;
use serde_json::Value;

use crate::{child::Process, ensure, eventually, http::HttpClient, node::NodeClient, programs};

/// How long a server may take to start.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(20);

/// A running server. It scrapes and evaluates twice a second.
#[derive(Debug)]
pub struct Prometheus {
    client: HttpClient,
    address: String,
    process: Process,
}

/// A firing alert.
#[derive(Debug, Clone)]
pub struct Alert {
    /// The rule's name.
    pub name: String,
    /// The labels, as a JSON object.
    pub labels: Value,
    /// The annotations, as a JSON object.
    pub annotations: Value,
}

impl Prometheus {
    /// Starts a server with a new directory in `home`, which scrapes these nodes as `docs/recipes/three-regions.md` describes.
    ///
    /// # Panics
    ///
    /// If it does not start.
    pub async fn start(home: &Path, port: u16, nodes: &[&NodeClient], rules: &str) -> Self {
        let home = home.join(format!("prometheus-{port}"));
        fs::create_dir(&home).expect("a directory can be made");
        fs::write(home.join("rules.yaml"), rules).expect("a file can be written");
        let mut config = String::from(
            "global: { scrape_interval: 500ms, evaluation_interval: 500ms }\n\
             rule_files: [rules.yaml]\n\
             scrape_configs:\n- job_name: tidegate\n  static_configs:\n  - targets: []\n",
        );
        for NodeClient { admin, region, name, .. } in nodes {
            let labels = format!("{{ tidegate_region: {region}, tidegate_node: {name} }}");
            writeln!(config, "  - {{ targets: ['{admin}'], labels: {labels} }}")
                .expect("a string takes every text");
        }
        fs::write(home.join("prometheus.yaml"), config).expect("a file can be written");
        let address = format!("127.0.0.1:{port}");
        let arguments = [
            "--config.file=prometheus.yaml".to_owned(),
            "--storage.tsdb.path=data".to_owned(),
            "--log.level=warn".to_owned(),
            format!("--web.listen-address={address}"),
        ];
        let arguments: Vec<_> = arguments.into_iter().map(OsString::from).collect();
        let program = programs::find("prometheus");
        let log = home.join("log");
        let process = Process::start_program("prometheus", &program, &arguments, &log, &home);
        let client = HttpClient::default();
        eventually(STARTUP_TIMEOUT, "Prometheus is ready", async || {
            let url = format!("http://{address}/-/ready");
            let response = client.request(Method::GET, &url, &[], "").await;
            let status = response.map_err(|error| error.to_string())?.status;
            ensure(status == 200, || status.to_string())
        })
        .await;
        Self { client, address, process }
    }

    /// The current result of a query: one element for each series.
    ///
    /// # Errors
    ///
    /// The server's error.
    pub async fn query(&self, query: &str) -> Result<Vec<Value>, String> {
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let body = self.get(&format!("/api/v1/query?query={encoded}")).await?;
        let result = body["data"]["result"].as_array();
        result.cloned().ok_or_else(|| format!("{query}: {body}"))
    }

    /// Returns all currently firing alerts.
    ///
    /// # Errors
    ///
    /// If the server does not respond.
    pub async fn firing(&self) -> Result<Vec<Alert>, String> {
        let body = self.get("/api/v1/alerts").await?;
        let alerts = body["data"]["alerts"].as_array().into_iter().flatten();
        let firing = alerts.filter(|alert| alert["state"] == "firing");
        let read = |alert: &Value| {
            let labels = alert["labels"].clone();
            let annotations = alert["annotations"].clone();
            let name = labels["alertname"].as_str().unwrap_or_default().to_owned();
            Alert { name, labels, annotations }
        };
        Ok(firing.map(read).collect())
    }

    /// Returns the server's log.
    pub fn log(&self) -> String {
        self.process.log()
    }

    async fn get(&self, path: &str) -> Result<Value, String> {
        let url = format!("http://{}{path}", self.address);
        let response = self.client.request(Method::GET, &url, &[], "").await;
        response.map(|response| response.json()).map_err(|error| format!("prometheus: {error}"))
    }
}
