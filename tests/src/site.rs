//! Starts individual `tidegate serve` nodes with certificates from `tidegate certs`.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
    process::ExitStatus,
    time::Duration,
};

use rcgen::{CertificateParams, Issuer, KeyPair, SanType};
use tempfile::TempDir;
use tidegate_system::certs;
use time::OffsetDateTime;

use crate::{SOON, binary, child::Process, node::NodeClient, ports::Ports};

/// `[store]` settings for tests that don't measure latency. On a busy machine, Redis exceeds the default 30 ms timeout.
pub const LONG_TIMEOUT: &str = "timeout = \"5s\"\nbreaker.p95 = \"off\"";

/// Returns a `[store]` section for the Redis at `url`, with extra settings.
pub fn redis_store(url: &str, settings: &str) -> String {
    format!("kind = \"redis\"\nurl = \"{url}\"\n{settings}")
}

/// Returns a `[store]` section for the Redis at `url`, with [`LONG_TIMEOUT`].
pub fn store_with_long_timeout(url: &str) -> String {
    redis_store(url, LONG_TIMEOUT)
}

/// Removes the certificate files from a configuration, so that the node derives its own from the secret.
pub fn with_derived_certificates(config: &str) -> String {
    let is_file = |line: &&str| ["ca =", "cert =", "key ="].iter().any(|key| line.starts_with(key));
    config.split_inclusive('\n').filter(|line| !is_file(line)).collect()
}

/// The content of each site's file `secret`.
pub(crate) const SECRET: &str = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff";

/// A directory with a certificate authority, a secret and policies, and ports for nodes.
#[derive(Debug)]
pub struct Site {
    home: TempDir,
    ports: Ports,
    next: Cell<u16>,
    /// The regions of the specs that it has created.
    regions: RefCell<BTreeSet<String>>,
}

/// A node to start: its name, ports and certificate.
#[derive(Debug, Clone, PartialEq)]
pub struct TestNodeSpec {
    /// The node's region.
    pub region: String,
    /// The node's name.
    pub node: String,
    /// The port for checks.
    pub http: u16,
    /// The admin port.
    pub admin: u16,
    /// The UDP port for peer traffic.
    pub cluster: u16,
    /// The directory of its `node.pem` and `node.key`.
    pub certificate: PathBuf,
}

impl TestNodeSpec {
    /// Returns the least `[cluster]` table that a node on Redis needs in a test.
    pub fn cluster_of_one(&self) -> String {
        format!("\n[cluster]\nlisten = \"127.0.0.1:{}\"\nsecret_file = \"secret\"\n", self.cluster)
    }

    /// Replaces the node's certificate with a short-lived one, which `tidegate certs` cannot issue.
    ///
    /// # Panics
    ///
    /// If the CA's files are missing.
    pub fn make_short_certificate(&self, ca: &Path, lifetime: Duration) {
        let read = |name: &str| fs::read_to_string(ca.join(name)).expect("it is there");
        let signer = KeyPair::from_pem(&read(certs::CA_KEY_FILE)).expect("a key");
        let issuer = Issuer::from_ca_cert_pem(&read(certs::CA_CERT_FILE), signer).expect("a pair");
        let mut params = CertificateParams::new([certs::SERVER_NAME.to_owned()]).expect("a name");
        let id = format!("tidegate://{}/{}", self.region, self.node);
        params.subject_alt_names.push(SanType::URI(id.try_into().expect("ASCII")));
        params.not_before = OffsetDateTime::now_utc() - time::Duration::days(1);
        params.not_after = OffsetDateTime::now_utc() + lifetime;
        let key = KeyPair::generate().expect("a key");
        let certificate = params.signed_by(&key, &issuer).expect("a certificate");
        let write = |name: &str, text: String| {
            fs::write(self.certificate.join(name), text).expect("a file can be written");
        };
        write(certs::NODE_KEY_FILE, key.serialize_pem());
        write(certs::NODE_CERT_FILE, certificate.pem());
    }
}

/// A node that was started by the test.
#[derive(Debug)]
pub struct TestNode {
    /// A client for the node.
    pub node: NodeClient,
    /// The node's process.
    pub process: Process,
}

impl Site {
    /// A site with a new certificate authority and these policies.
    ///
    /// # Panics
    ///
    /// If it cannot be created.
    pub fn new(policies: &str) -> Self {
        let home = tempfile::tempdir().expect("a directory can be made");
        let site =
            Self { home, ports: Ports::claim(), next: Cell::new(0), regions: RefCell::default() };
        site.ca("ca");
        site.write("secret", &format!("{SECRET}\n"));
        site.write("policies.toml", policies);
        site
    }

    /// Returns the site's directory.
    pub fn home(&self) -> &Path {
        self.home.path()
    }

    /// Returns the site's port range.
    pub const fn ports(&self) -> &Ports {
        &self.ports
    }

    /// Writes a file.
    ///
    /// # Panics
    ///
    /// If it cannot be written.
    pub fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.home().join(name);
        fs::write(&path, text).expect("a file can be written");
        path
    }

    /// Creates another certificate authority, in a directory of this name.
    pub fn ca(&self, name: &str) -> PathBuf {
        let directory = self.home().join(name);
        run_tidegate(&["certs", "ca", "--out"], &[&directory]);
        directory
    }

    /// A port that no other node of this site has.
    pub fn port(&self) -> u16 {
        let next = self.next.get();
        // Skip every tenth port, since it may be the one that locks the range.
        self.next.set(next + if next % 10 == 8 { 2 } else { 1 });
        self.ports.base() + next
    }

    /// Creates a node spec with a certificate from the site's CA.
    pub fn spec(&self, region: &str, node: &str) -> TestNodeSpec {
        self.spec_under("ca", region, node)
    }

    /// Creates a node spec with a certificate from the CA in the `issuer` directory.
    pub fn spec_under(&self, issuer: &str, region: &str, node: &str) -> TestNodeSpec {
        let certificate = self.home().join(format!("{issuer}-{region}-{node}"));
        let ca = self.home().join(issuer);
        let names = ["certs", "node", "--region", region, "--node", node];
        run_tidegate(&names, &[Path::new("--ca"), &ca, Path::new("--out"), &certificate]);
        self.regions.borrow_mut().insert(region.into());
        let region = region.into();
        let node = node.into();
        let http = self.port();
        let admin = self.port();
        let cluster = self.port();
        TestNodeSpec { region, node, http, admin, cluster, certificate }
    }

    /// The configuration of a node with the memory store.
    pub fn config(&self, spec: &TestNodeSpec, seeds: &[&TestNodeSpec]) -> String {
        self.config_with(spec, seeds, "kind = \"memory\"")
    }

    /// Returns a node's configuration with the given store settings.
    pub fn config_with(&self, spec: &TestNodeSpec, seeds: &[&TestNodeSpec], store: &str) -> String {
        let TestNodeSpec { region, node, http, admin, cluster, certificate } = spec;
        let seeds: Vec<_> = seeds.iter().map(|s| format!("127.0.0.1:{}", s.cluster)).collect();
        let certificate = certificate.display();
        // Tests restart a memory store to empty it.
        let state_dir = if store.contains("url") { "" } else { "state_dir = false\n" };
        // The tests' Redis servers have no persistence.
        let is_undecided = store.contains("url") && !store.contains("allow_volatile");
        let volatile = if is_undecided { "allow_volatile = true\n" } else { "" };
        format!(
            r#"{state_dir}region = "{region}"
node = "{node}"
policies = "policies.toml"
[listen]
http = "127.0.0.1:{http}"
admin = "127.0.0.1:{admin}"
deadline = "10s"
drain = "0s"
[store]
{volatile}{store}
[cluster]
listen = "127.0.0.1:{cluster}"
seeds = {seeds:?}
ca = "ca/ca.pem"
cert = "{certificate}/node.pem"
key = "{certificate}/node.key"
secret_file = "secret"
"#
        )
    }

    /// Returns the configuration of a node without seeds or certificate files. On Redis, it has the site's secret.
    pub fn config_alone(&self, spec: &TestNodeSpec, store: &str) -> String {
        let config = self.config_with(spec, &[], store);
        let (common, _) = config.split_once("[cluster]").expect("it has that table");
        if store.contains("url") {
            format!("{common}{}", spec.cluster_of_one())
        } else {
            common.into()
        }
    }

    /// Starts a node with this configuration, without waiting. Fault injection is enabled.
    pub fn serve(&self, spec: &TestNodeSpec, config: &str) -> TestNode {
        self.start(spec, config, &["serve", "--enable-faults"], None)
    }

    /// Starts a node with the inter-region latencies in the `wan` file. Fault injection is enabled.
    pub fn serve_in_wan(&self, spec: &TestNodeSpec, config: &str, wan: &Path) -> TestNode {
        self.start(
            spec,
            config,
            &["serve", "--enable-faults", "--wan", &wan.to_string_lossy()],
            None,
        )
    }

    /// Starts a node with this configuration and without fault injection, as in production.
    pub fn serve_plain(&self, spec: &TestNodeSpec, config: &str) -> TestNode {
        self.start(spec, config, &["serve"], None)
    }

    /// Starts `tidegate webhook` with this configuration, without waiting.
    pub fn serve_webhooks(&self, spec: &TestNodeSpec, config: &str) -> TestNode {
        self.start(spec, config, &["webhook"], None)
    }

    /// Starts a node that logs everything.
    pub fn serve_traced(&self, spec: &TestNodeSpec, config: &str) -> TestNode {
        // Libraries that parse untrusted input only log errors unless the filter names them.
        let all = "trace,h2=trace,quinn_proto=trace,rustls=trace";
        self.start(spec, config, &["serve", "--enable-faults"], Some(all))
    }

    fn start(
        &self,
        spec: &TestNodeSpec,
        config: &str,
        command: &[&str],
        filter: Option<&str>,
    ) -> TestNode {
        let file =
            self.write(&format!("{}-{}.toml", spec.region, spec.node), &self.with_regions(config));
        let mut arguments: Vec<_> = command.iter().map(OsString::from).collect();
        arguments.extend(["--config".into(), file.into()]);
        let log = self.log_of(spec);
        let process = Process::start_logging(&spec.node, &arguments, &log, self.home(), filter);
        let at = |port: u16| format!("127.0.0.1:{port}");
        let http = at(spec.http);
        let admin = at(spec.admin);
        let cluster = at(spec.cluster);
        TestNode {
            node: NodeClient::new(&spec.region, &spec.node, &http, &admin, &cluster),
            process,
        }
    }

    /// Lists the site's regions in a configuration that does not mention any, so that its node admits them.
    pub fn with_regions(&self, config: &str) -> String {
        let weights: Vec<_> =
            self.regions.borrow().iter().map(|region| format!("{region} = 1")).collect();
        if weights.len() < 2 || config.contains("regions") {
            return config.into();
        }
        config.replace("\nseeds = ", &format!("\nregions = {{ {} }}\nseeds = ", weights.join(", ")))
    }

    /// The node's log file. Each run appends to it.
    pub fn log_of(&self, spec: &TestNodeSpec) -> PathBuf {
        self.home().join(format!("{}-{}.log", spec.region, spec.node))
    }

    /// Starts a node with this configuration, and waits until it is ready.
    pub async fn serve_ready(&self, spec: &TestNodeSpec, config: &str) -> TestNode {
        let served = self.serve(spec, config);
        served.node.ready(SOON).await;
        served
    }

    /// Starts a node that is expected to fail, and returns its exit code and log.
    pub async fn rejected(&self, spec: &TestNodeSpec, config: &str) -> (Option<i32>, String) {
        let mut served = self.serve(spec, config);
        let status = served.ended().await;
        (status.code(), served.process.log())
    }
}

impl TestNode {
    /// Waits for the node to exit.
    pub async fn ended(&mut self) -> ExitStatus {
        self.process.wait_for_exit(SOON).await
    }

    /// Stops the node with SIGTERM.
    ///
    /// # Panics
    ///
    /// If the exit code is not 0.
    pub async fn stop(mut self) {
        self.process.terminate();
        let status = self.ended().await;
        assert_eq!(status.code(), Some(0), "{status}: {}", self.process.log());
    }
}

/// Runs `tidegate`, which must succeed.
fn run_tidegate(words: &[&str], paths: &[&Path]) {
    let words = words.iter().map(OsString::from);
    let paths = paths.iter().map(|path| OsString::from(*path));
    let output = binary::run(words.chain(paths));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
