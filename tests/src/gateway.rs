//! Runs gateways in front of a node, using the configuration from the recipes in `docs/recipes/gateways/`.

use std::{
    collections::{BTreeSet, HashMap},
    ffi::OsString,
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU8, AtomicUsize, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpSocket, TcpStream},
    task::{JoinHandle, JoinSet},
    time::{self, Instant},
};

use crate::{
    child::Process,
    node::accepts,
    programs,
    redis_server::RedisServer,
    site::{LONG_TIMEOUT, Site, TestNode, TestNodeSpec, redis_store},
};

/// The timeout for gateway and node startup, and for client requests.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The token that the node requires in [`GatewaySetup::start_with_token`].
pub const CHECK_TOKEN: &str = "check-token-of-the-gateway-tests";

/// Edits applied to every recipe's policies: also key on headers that clients must not be able to spoof, and match
/// `/login` followed by percent-encoded characters.
const STRICTER: [(&str, &str); 2] = [
    (r#"key = ["ip"]"#, r#"key = ["tenant", "user", "device", "ip"]"#),
    (r#""/login""#, r#"{ in = ["/login", "/login%**"] }"#),
];

/// The main nginx configuration that wraps the recipe's `/etc/nginx/conf.d` files. Runs as a single process so that
/// killing it leaves no orphans.
const NGINX: &str = "daemon off; master_process off; pid nginx.pid; events {} http { access_log off;
client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi; scgi_temp_path scgi;
include tidegate-*http.conf; include tidegate.conf; }";

/// A gateway that tests can run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Gateway {
    /// nginx, with `auth_request`.
    Nginx,
    /// Envoy, with `ext_authz` over HTTP.
    Envoy,
    /// Envoy, with a filter that calls over gRPC.
    EnvoyGrpc,
    /// Caddy, with `forward_auth`.
    Caddy,
    /// HAProxy, with a Lua script.
    HaProxy,
    /// The plug-in for Kong, in nginx's Lua module.
    Kong,
}

impl Gateway {
    /// Returns the name of the gateway's docs page, without `.md`.
    const fn page(self) -> &'static str {
        match self {
            Self::Nginx => "nginx",
            Self::Envoy => "envoy",
            Self::EnvoyGrpc => "envoy-grpc",
            Self::Caddy => "caddy",
            Self::HaProxy => "haproxy",
            Self::Kong => "kong",
        }
    }

    /// Returns the path of the gateway's executable.
    fn program(self) -> PathBuf {
        programs::find(match self {
            Self::Nginx | Self::Kong => "nginx",
            Self::EnvoyGrpc => "envoy",
            other => other.page(),
        })
    }

    fn arguments(self, home: &Path) -> Vec<OsString> {
        let home = home.as_os_str();
        match self {
            Self::Nginx | Self::Kong => {
                vec![
                    "-p".into(),
                    home.into(),
                    "-c".into(),
                    "main.conf".into(),
                    "-e".into(),
                    "stderr".into(),
                ]
            }
            Self::Envoy | Self::EnvoyGrpc => {
                let page = ["-c", "envoy.yaml", "--file-flush-interval-msec", "500"];
                let test = ["--use-dynamic-base-id", "--concurrency", "1", "-l", "warning"];
                page.into_iter().chain(test).map(OsString::from).collect()
            }
            Self::Caddy => ["run", "--config", "Caddyfile"].map(OsString::from).into(),
            Self::HaProxy => ["-db", "-f", "haproxy.cfg"].map(OsString::from).into(),
        }
    }
}

/// Returns the nginx module directory, preferring the copy in `target/tools` over the system's.
fn nginx_modules() -> PathBuf {
    const MODULES: &str = "usr/lib/nginx/modules";
    let unpacked = programs::unpacked().join("nginx").join(MODULES);
    if unpacked.exists() { unpacked } else { Path::new("/").join(MODULES) }
}

/// Extracts the files from a docs page: every fenced block preceded by a line containing only a file name and a colon,
/// and every file in `deploy/gateways` that the page links to.
///
/// # Panics
///
/// If there is no such page.
pub fn files_of(page: &str) -> HashMap<String, String> {
    let dir = match page {
        "envoy-grpc" | "envoy-descriptors" => "reference",
        _ => "recipes/gateways",
    };
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../docs/{dir}/{page}.md"));
    let text = fs::read_to_string(path).expect("the page is there");
    let mut files = HashMap::new();
    let mut paragraphs = text.split("\n\n```").peekable();
    while let (Some(before), Some(after)) = (paragraphs.next(), paragraphs.peek()) {
        let title = before.lines().next_back().unwrap_or_default();
        let Some(path) = title.strip_prefix('`').and_then(|title| title.strip_suffix("`:")) else {
            continue;
        };
        let (_language, block) = after.split_once('\n').expect("a block has lines");
        let (content, _) = block.split_once("\n```").expect("a block ends");
        let name = path.rsplit('/').next().expect("a path has a name");
        files.insert(name.to_owned(), format!("{content}\n"));
    }
    let shipped = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/gateways");
    for link in text.split("../deploy/gateways/").skip(1) {
        let (name, _) = link.split_once(')').expect("a link ends");
        let content = fs::read_to_string(shipped.join(name)).expect("the linked file exists");
        files.insert(name.to_owned(), content);
    }
    assert!(files.contains_key("node.toml"), "{page}: {:?}", files.keys());
    files
}

/// A response that a client received from a gateway.
#[derive(Debug)]
pub struct ClientResponse {
    /// The status.
    pub status: u16,
    /// The head and the body, as they were received.
    pub text: String,
    /// How long the client waited.
    pub waited: Duration,
}

impl ClientResponse {
    /// The body, as JSON.
    ///
    /// # Panics
    ///
    /// If it is not JSON.
    pub fn json(&self) -> serde_json::Value {
        let (_, body) = self.text.split_once("\r\n\r\n").expect("a head ends");
        serde_json::from_str(body).unwrap_or_else(|error| panic!("{error}: {}", self.text))
    }

    /// A header's value, if it is there.
    pub fn header(&self, name: &str) -> Option<&str> {
        let head = self.text.split("\r\n\r\n").next().expect("a split has a first part");
        let mut fields = head.lines().filter_map(|line| line.split_once(": "));
        fields.find_map(|(field, value)| field.eq_ignore_ascii_case(name).then_some(value))
    }
}

/// An upstream service and a node behind a gateway.
#[derive(Debug)]
pub struct GatewaySetup {
    /// The gateway process.
    pub process: Process,
    /// The node, while it runs.
    pub node: Option<TestNode>,
    site: Site,
    spec: TestNodeSpec,
    port: u16,
    /// Where the gateway sends checks.
    node_port: u16,
    /// The pages' port 8081.
    spare_port: u16,
    config: String,
    service: JoinHandle<()>,
    served: Arc<AtomicUsize>,
    clients: AtomicU8,
}

/// The ports in the pages' files, in the order of [`GatewaySetup::start`].
const PORTS: [&str; 6] = ["8000", "9000", "8080", "9090", "8081", "9091"];

impl GatewaySetup {
    /// Starts a gateway as documented, applying the `(from, to)` replacements to its files.
    ///
    /// # Panics
    ///
    /// If a replacement matches nothing or a process fails to start.
    pub async fn start(gateway: Gateway, changes: &[(&str, &str)]) -> Self {
        Self::start_from(gateway, files_of(gateway.page()), changes).await
    }

    /// Like [`start`](Self::start), but the node requires [`CHECK_TOKEN`], and the gateway is given `token`.
    ///
    /// # Panics
    ///
    /// If a replacement matches nothing or a process fails to start.
    pub async fn start_with_token(gateway: Gateway, changes: &[(&str, &str)], token: &str) -> Self {
        let mut files = files_of(gateway.page());
        let node = files.get_mut("node.toml").expect("every page has it");
        *node = node.replace("[listen]\n", "[listen]\ncheck_token_file = \"check-token\"\n");
        files.insert("check-token".into(), CHECK_TOKEN.into());

        let kong = format!("{{ check_token = '{token}', nodes =");
        let mut changes = changes.to_vec();
        if gateway == Gateway::Kong {
            changes.push(("{ nodes =", &kong));
        } else if gateway == Gateway::Nginx {
            let line = format!("proxy_set_header Tidegate-Check-Token \"{token}\";\n");
            files.insert("tidegate-token.conf".into(), line);
        }
        Self::launch(gateway, files, &changes, &[format!("TIDEGATE_CHECK_TOKEN={token}")]).await
    }

    /// Starts a gateway with these files in place of its page's. `node.toml` must end in `[identity]`.
    pub async fn start_from(
        gateway: Gateway,
        files: HashMap<String, String>,
        changes: &[(&str, &str)],
    ) -> Self {
        Self::launch(gateway, files, changes, &[]).await
    }

    /// `variables` are the gateway's extra environment variables, as `NAME=value`.
    async fn launch(
        gateway: Gateway,
        mut files: HashMap<String, String>,
        changes: &[(&str, &str)],
        variables: &[String],
    ) -> Self {
        let mut policies = files.remove("policies.toml").expect("every page has it");
        for (from, to) in STRICTER {
            assert!(policies.contains(from), "{from} in {policies}");
            policies = policies.replace(from, to);
        }
        let site = Site::new(&policies);
        let spec = site.spec("local", "local-0");
        let ports = [site.port(), site.port(), spec.http, spec.admin, site.port(), site.port()];
        let mut config = with_ports(&files.remove("node.toml").expect("every page has it"), &ports);
        config.push_str("headers.device = \"X-Device-ID\"\n");

        match gateway {
            Gateway::Nginx => _ = files.insert("main.conf".into(), NGINX.into()),
            Gateway::Kong => {
                let modules = ["ndk_http_module", "ngx_http_lua_module"].map(|module| {
                    format!("load_module {}/{module}.so;\n", nginx_modules().display())
                });
                files.insert("main.conf".into(), modules.concat() + NGINX);
                files.insert("tidegate.conf".into(), include_str!("../gateways/kong.conf").into());
            }
            Gateway::Caddy => {
                let file = files.get_mut("Caddyfile").expect("the page has it");
                // Another Caddy instance may be using the admin port.
                file.insert_str(0, "{\n\tadmin off\n}\n");
            }
            Gateway::Envoy | Gateway::EnvoyGrpc | Gateway::HaProxy => {}
        }
        for (from, to) in changes {
            assert!(
                files.values().any(|text| text.contains(from)),
                "no file of the page has {from}"
            );
            files.values_mut().for_each(|text| *text = text.replace(from, to));
        }
        let relay_port = site.port();
        let harness = concat!(env!("CARGO_MANIFEST_DIR"), "/gateways");
        for (name, text) in files {
            let text =
                text.replace("/var/log/nginx/tidegate.log", "gateway.log").replace("HOME", harness);
            // Abstract sockets are shared by the whole machine.
            let text = text.replace("abns@tidegate", &format!("abns@tidegate-{}", ports[0]));
            let mut text = with_ports(&text, &ports);
            if gateway == Gateway::Caddy {
                text = text.replace(":8001 ", &format!(":{relay_port} "));
            }
            site.write(&name, &text);
        }

        let served = Arc::default();
        let service = serve_echo(ports[1], Arc::clone(&served)).await;
        let node = site.serve_ready(&spec, &config).await;
        let log = site.home().join("gateway.log");
        let mut arguments: Vec<_> = variables.iter().map(OsString::from).collect();
        arguments.push(gateway.program().into());
        arguments.extend(gateway.arguments(site.home()));
        let process =
            Process::start_program(gateway.page(), Path::new("env"), &arguments, &log, site.home());
        accepts(&format!("127.0.0.1:{}", ports[0]), TIMEOUT).await;
        Self {
            process,
            node: Some(node),
            node_port: if gateway == Gateway::EnvoyGrpc { ports[4] } else { spec.http },
            spare_port: ports[4],
            site,
            spec,
            port: ports[0],
            config,
            service,
            served,
            clients: AtomicU8::new(1),
        }
    }

    /// The node.
    ///
    /// # Panics
    ///
    /// If it was killed.
    pub const fn node(&self) -> &TestNode {
        self.node.as_ref().expect("the node runs")
    }

    /// Kills the node.
    pub async fn kill_node(&mut self) {
        let mut node = self.node.take().expect("the node runs");
        node.process.kill().await;
    }

    /// Starts the node again.
    pub async fn restart_node(&mut self) {
        self.node = Some(self.site.serve_ready(&self.spec, &self.config).await);
    }

    /// Replaces the node by one whose Redis has died, and whose policies have `on_store_failure = "closed"`.
    ///
    /// # Panics
    ///
    /// If Redis or the node does not start.
    pub async fn break_store(&mut self) {
        let policies = fs::read_to_string(self.site.home().join("policies.toml"));
        let closed = "[[policy]]\non_store_failure = \"closed\"";
        let policies = policies.expect("the site has it").replace("[[policy]]", closed);
        // A node is ready only after its store has worked once.
        let mut redis = self.restart_on_redis(&policies, "").await;
        redis.kill().expect("redis-server runs");
    }

    /// Replaces the node by one with these policies, and returns its Redis.
    pub async fn use_redis(&mut self, policies: &str) -> RedisServer {
        self.config = self.config.replace("[listen]\n", "[listen]\ndeadline = '10s'\n");
        self.restart_on_redis(policies, LONG_TIMEOUT).await
    }

    async fn restart_on_redis(&mut self, policies: &str, settings: &str) -> RedisServer {
        self.kill_node().await;
        self.site.write("policies.toml", policies);
        // Under billed limits, the snapshot of a node without a secret would prevent the start.
        let snapshot = self.site.home().join("local-local-0.state/counts.snapshot");
        tidegate_system::files::remove_if_present(&snapshot).expect("it can be deleted");
        let redis = RedisServer::start().await.expect("redis-server starts");
        let store = redis_store(&redis.url(), settings);
        let cluster = self.spec.cluster_of_one();
        self.config = format!(
            "region = \"local\"\n{}[store]\nallow_volatile = true\n{store}{cluster}",
            self.config
        );
        self.restart_node().await;
        redis
    }

    /// Starts a relay from the pages' port 8081 to the node's HTTP port.
    ///
    /// # Panics
    ///
    /// If the port is taken.
    pub async fn start_relay(&self) -> LossyRelay {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, self.spare_port)).await;
        LossyRelay::start(listener.expect("the port is free"), self.spec.http)
    }

    /// Returns an unused client address.
    pub fn new_client(&self) -> Ipv4Addr {
        Ipv4Addr::new(127, 0, 0, self.clients.fetch_add(1, Ordering::Relaxed) + 1)
    }

    /// Sends a request with the given request line, header lines and body.
    ///
    /// # Panics
    ///
    /// If there is no response.
    pub async fn request(
        &self,
        client: Ipv4Addr,
        first: &str,
        lines: &[&str],
        body: &str,
    ) -> ClientResponse {
        let socket = TcpSocket::new_v4().expect("a socket can be made");
        socket.bind(SocketAddr::from((client, 0))).expect("all of 127.0.0.0/8 is this machine");
        let begun = Instant::now();
        let send_and_read = async {
            let mut stream =
                socket.connect(SocketAddr::from((Ipv4Addr::LOCALHOST, self.port))).await?;
            let lines: String = lines.iter().map(|line| format!("{line}\r\n")).collect();
            let head =
                format!("{first} HTTP/1.1\r\nHost: shop.example\r\nConnection: close\r\n{lines}");
            // Omit the header when there is no body, because one test sends the maximum number of headers.
            let length = match body.len() {
                0 => String::new(),
                length => format!("Content-Length: {length}\r\n"),
            };
            let request = format!("{head}{length}\r\n{body}");
            stream.write_all(request.as_bytes()).await?;
            let mut response = Vec::new();
            stream.read_to_end(&mut response).await?;
            Ok::<_, std::io::Error>(String::from_utf8_lossy(&response).into_owned())
        };
        let text = time::timeout(TIMEOUT, send_and_read)
            .await
            .expect("an answer in time")
            .expect("an answer");
        let status = text.split(' ').nth(1).and_then(|status| status.parse().ok());
        let status = status.unwrap_or_else(|| panic!("{first}: {text}"));
        ClientResponse { status, text, waited: begun.elapsed() }
    }

    /// Sends `GET path` and half-closes the connection after `delay`. Returns whatever the gateway still sends.
    ///
    /// # Errors
    ///
    /// If the connection fails.
    pub async fn get_and_hang_up(
        &self,
        client: Ipv4Addr,
        path: &str,
        delay: Duration,
    ) -> std::io::Result<String> {
        let socket = TcpSocket::new_v4()?;
        socket.bind(SocketAddr::from((client, 0)))?;
        let mut stream = socket.connect(SocketAddr::from((Ipv4Addr::LOCALHOST, self.port))).await?;
        let request = format!("GET {path} HTTP/1.1\r\nHost: shop.example\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        time::sleep(delay).await;
        stream.shutdown().await?;

        let mut response = String::new();
        time::timeout(TIMEOUT, stream.read_to_string(&mut response)).await??;
        Ok(response)
    }

    /// The number of connections that the service has accepted. It serves one request on each.
    pub fn requests_served(&self) -> usize {
        self.served.load(Ordering::Relaxed)
    }

    /// Sends `GET path` from a new client, with no extra headers.
    pub async fn get(&self, path: &str) -> ClientResponse {
        self.request(self.new_client(), &format!("GET {path}"), &[], "").await
    }

    /// Sends a request four times from a new client and returns the statuses. `#` is replaced with the request's index.
    pub async fn four(&self, first: &str, lines: &[&str]) -> [u16; 4] {
        let client = self.new_client();
        let mut statuses = [0; 4];
        for (number, status) in statuses.iter_mut().enumerate() {
            let numbered = |text: &str| text.replace('#', &number.to_string());
            let lines: Vec<_> = lines.iter().map(|line| numbered(line)).collect();
            let lines: Vec<_> = lines.iter().map(String::as_str).collect();
            *status = self.request(client, &numbered(first), &lines, "").await.status;
        }
        statuses
    }

    /// The client ports of all open connections to the node.
    pub fn connections_to_node(&self) -> BTreeSet<u16> {
        const ESTABLISHED: &str = "01";
        let table = fs::read_to_string("/proc/net/tcp").expect("Linux has it");
        let port_of = |address: &str| u16::from_str_radix(address.rsplit(':').next()?, 16).ok();
        let connections = table.lines().skip(1).filter_map(|line| {
            let mut fields = line.split_whitespace().skip(1);
            let local = fields.next()?;
            let remote = fields.next()?;
            let state = fields.next()?;
            (port_of(remote)? == self.node_port && state == ESTABLISHED).then(|| port_of(local))?
        });
        connections.collect()
    }
}

impl Drop for GatewaySetup {
    fn drop(&mut self) {
        self.service.abort();
    }
}

/// Relays a gateway's checks to a node, but loses the first response for the route [`LossyRelay::ROUTE`].
#[derive(Debug)]
pub struct LossyRelay {
    state: Arc<RelayState>,
    _task: JoinSet<()>,
}

#[derive(Debug, Default)]
struct RelayState {
    attempts: Mutex<Vec<String>>,
    has_lost: AtomicBool,
}

impl LossyRelay {
    /// The route whose first check is decided, after which its connection closes.
    pub const ROUTE: &str = "/lost";

    fn start(listener: TcpListener, node_port: u16) -> Self {
        let state = Arc::<RelayState>::default();
        let shared = Arc::clone(&state);
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((gateway, _)) = listener.accept().await {
                connections.spawn(relay(gateway, node_port, Arc::clone(&shared)));
            }
        });
        Self { state, _task: task }
    }

    /// The heads of the checks for [`ROUTE`](Self::ROUTE), in lower case.
    pub fn attempts(&self) -> Vec<String> {
        self.state.attempts.lock().clone()
    }
}

async fn relay(
    mut gateway: TcpStream,
    node_port: u16,
    state: Arc<RelayState>,
) -> std::io::Result<()> {
    let mut node = TcpStream::connect((Ipv4Addr::LOCALHOST, node_port)).await?;
    let mut loses_response = false;
    loop {
        let (mut request, mut response) = (Vec::with_capacity(1 << 16), Vec::new());
        tokio::select! {
            length = gateway.read_buf(&mut request) => {
                if length? == 0 {
                    return Ok(());
                }
                let head = String::from_utf8_lossy(&request).to_ascii_lowercase();
                if head.contains(LossyRelay::ROUTE) {
                    state.attempts.lock().push(head);
                    loses_response = !state.has_lost.swap(true, Ordering::Relaxed);
                }
                node.write_all(&request).await?;
            }
            length = node.read_buf(&mut response) => {
                if length? == 0 || loses_response {
                    return Ok(());
                }
                gateway.write_all(&response).await?;
            }
        }
    }
}

/// Replaces the documented ports with `ports`.
pub fn with_ports(text: &str, ports: &[u16; 6]) -> String {
    replace_ports(text, &PORTS, ports)
}

/// Replaces each example port with the real port at the same index.
pub(crate) fn replace_ports(text: &str, examples: &[&str], ports: &[u16]) -> String {
    // Replace in two passes, since a real port number may contain an example port as a substring.
    let marked = examples
        .iter()
        .enumerate()
        .fold(text.to_owned(), |text, (index, port)| text.replace(port, &format!("<{index}>")));
    ports
        .iter()
        .enumerate()
        .fold(marked, |text, (index, port)| text.replace(&format!("<{index}>"), &port.to_string()))
}

/// Starts a service that echoes each request in the response body. `/status/502` gets that status.
async fn serve_echo(port: u16, served: Arc<AtomicUsize>) -> JoinHandle<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.expect("the port is free");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            served.fetch_add(1, Ordering::Relaxed);
            tokio::spawn(echo(stream));
        }
    })
}

async fn echo(mut stream: TcpStream) -> std::io::Result<()> {
    let mut request = Vec::new();
    loop {
        let text = String::from_utf8_lossy(&request).into_owned();
        if let Some((head, body)) = text.split_once("\r\n\r\n") {
            let head = head.to_ascii_lowercase();
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
            let length: usize = length.and_then(|length| length.trim().parse().ok()).unwrap_or(0);
            if body.len() >= length {
                let length = text.len();
                let status = head.split_once(" /status/").map_or("200", |(_, rest)| &rest[..3]);
                let response = format!(
                    "HTTP/1.1 {status} OK\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{text}"
                );
                return stream.write_all(response.as_bytes()).await;
            }
        }
        if stream.read_buf(&mut request).await? == 0 {
            return Ok(());
        }
    }
}
