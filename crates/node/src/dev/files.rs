//! Writes each node's configuration, secret and simulated latencies.

use std::{
    fmt::Write,
    fs, io,
    path::{Path, PathBuf},
};

use super::{
    arguments::Wan,
    banner::{self, DEV_TOKEN},
    layout::{DevStore, NodeLayout, RegionLayout},
    wan,
};
use crate::cli::{customers::CustomerSettings, exit::CliError};
use tidegate_system::secret::ClusterSecret;

/// Much longer than the default, because the whole cluster shares one machine and a stall should not look like a store
/// outage.
const STORE_TIMEOUT: &str = "500ms";
/// How long a check may take, for the same reason. It stays below the default timeout of clients, which is 1 s.
const CHECK_DEADLINE: &str = "800ms";

/// The paths of one node's files.
#[derive(Debug, Clone)]
pub(super) struct NodeFiles {
    pub(super) config: PathBuf,
    pub(super) wan: PathBuf,
    pub(super) log: PathBuf,
}

/// Writes the files of all nodes below `root`, and returns their paths in the order of the nodes.
pub(super) fn write(
    root: &Path,
    regions: &[RegionLayout],
    policies: &Path,
    customers: Option<&CustomerSettings>,
    token: Option<&Path>,
    wan: Wan,
) -> Result<Vec<NodeFiles>, CliError> {
    let secret = root.join("secret");
    write_file(&secret, &ClusterSecret::generate())?;
    let customers = customers.map(|it| it.text("\n[customers]", "", " = ")).unwrap_or_default();
    let mut files = Vec::new();
    for region in regions {
        for node in &region.nodes {
            let home = root.join(node.id.node.as_str());
            create_directory(&home)?;
            let shared = Shared { policies, token, secret: &secret, regions };
            let own = NodeFiles {
                config: home.join("node.toml"),
                wan: home.join("wan.toml"),
                log: home.join("log"),
            };
            write_file(&own.config, &(node_toml(node, &region.store, &shared) + &customers))?;
            write_file(&own.wan, &wan::file(&region.name, regions, wan))?;
            files.push(own);
        }
    }
    Ok(files)
}

/// Writes the example's policies below `root`, and returns their path.
pub(super) fn example_policies(root: &Path) -> Result<PathBuf, CliError> {
    let path = root.join("policies.toml");
    write_file(&path, &banner::example_policies())?;
    Ok(path)
}

/// Writes the default service token below `root`, and returns its path.
pub(super) fn dev_token(root: &Path) -> Result<PathBuf, CliError> {
    let path = root.join("service-token");
    write_file(&path, DEV_TOKEN)?;
    Ok(path)
}

/// Creates the data directory under `root` for a Redis that `dev` starts.
pub(super) fn redis_home(root: &Path, region: &str) -> Result<PathBuf, CliError> {
    let home = root.join("redis").join(region);
    create_directory(&home)?;
    Ok(home)
}

/// The settings that all nodes share.
struct Shared<'a> {
    policies: &'a Path,
    token: Option<&'a Path>,
    secret: &'a Path,
    regions: &'a [RegionLayout],
}

/// The text of a `node.toml`; all paths are absolute.
fn node_toml(node: &NodeLayout, store: &DevStore, shared: &Shared<'_>) -> String {
    let seeds: Vec<_> = node.seeds.iter().map(|seed| format!("\"{seed}\"")).collect();
    let mut text = String::new();
    let mut put = |line: &str| writeln!(text, "{line}").expect("a string takes all text");
    put(&format!("region = \"{}\"", node.id.region));
    put(&format!("node = \"{}\"", node.id.node));
    put(&format!("policies = {}", quoted(shared.policies)));
    put("state_dir = false");
    put("\n[listen]");
    put(&format!("http = \"{}\"", node.http));
    if cfg!(feature = "envoy") {
        put(&format!("grpc = \"{}\"", node.grpc));
    }
    put(&format!("admin = \"{}\"", node.admin));
    put(&format!("deadline = \"{CHECK_DEADLINE}\""));
    if let Some(token) = shared.token {
        put(&format!("token_file = {}", quoted(token)));
    }
    // No load balancer watches these nodes.
    put("drain = \"0s\"");
    put("\n[store]");
    match store {
        DevStore::Memory => put("kind = \"memory\""),
        DevStore::SpawnedRedis(_) => {
            put("kind = \"redis\"");
            put(&format!("url = \"{}\"", store.name()));
        }
        DevStore::ExternalRedis { url, namespace } => {
            put("kind = \"redis\"");
            put(&format!("url = {}", quoted(Path::new(url))));
            put(&format!("namespace = \"{namespace}\""));
        }
    }
    if !matches!(store, DevStore::Memory) {
        put(&format!("timeout = \"{STORE_TIMEOUT}\""));
        // On a shared machine, latency is not a sign of store health.
        put("breaker.p95 = \"off\"");
        put("allow_volatile = true");
    }
    put("\n[cluster]");
    put(&format!("listen = \"{}\"", node.cluster));
    put(&format!("seeds = [{}]", seeds.join(", ")));
    put(&format!("secret_file = {}", quoted(shared.secret)));
    let weights: Vec<_> = shared.regions.iter().map(|r| format!("\"{}\" = 1", r.name)).collect();
    put(&format!("regions = {{ {} }}", weights.join(", ")));
    text
}

/// Quotes a path as a TOML string (JSON escapes are valid TOML) and escapes variable substitution.
fn quoted(path: &Path) -> String {
    serde_json::Value::from(path.to_string_lossy().replace("${", "$${")).to_string()
}

fn create_directory(directory: &Path) -> Result<(), CliError> {
    fs::create_dir_all(directory).map_err(|error| unwritable(directory, &error))
}

fn write_file(file: &Path, text: &str) -> Result<(), CliError> {
    fs::write(file, text).map_err(|error| unwritable(file, &error))
}

fn unwritable(path: &Path, error: &io::Error) -> CliError {
    CliError::broken(format_args!("cannot write {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddrV4};

    use tidegate_core::ids::NodeId;
    use tidegate_limiter::config::{NodeAddress, StoreBackend};
    use tidegate_listener::ListenAddress;
    use tidegate_node::config::NodeConfig;
    use tidegate_store::RedisUrl;

    use super::*;

    fn node() -> NodeLayout {
        let at = |port| SocketAddrV4::new(Ipv4Addr::LOCALHOST, port);
        NodeLayout {
            id: NodeId::new("eu", "eu-0").expect("a name"),
            http: at(1),
            grpc: at(2),
            admin: at(3),
            cluster: at(4),
            seeds: vec![at(14)],
        }
    }

    /// Generates a configuration and parses it as a node would.
    fn parsed(store: &DevStore) -> NodeConfig {
        let home = tempfile::tempdir().expect("a directory");
        let secret = home.path().join("secret");
        fs::write(&secret, ClusterSecret::generate()).expect("writes");
        let shared = Shared {
            token: None,
            policies: Path::new("/etc/a \"b\" ${c}.toml"),
            secret: &secret,
            regions: &[RegionLayout { name: "eu".into(), store: store.clone(), nodes: Vec::new() }],
        };
        let text = node_toml(&node(), store, &shared);
        NodeConfig::parse(&text, home.path()).unwrap_or_else(|error| panic!("{error}\n{text}"))
    }

    #[test]
    fn generated_config_round_trips() {
        let own = DevStore::SpawnedRedis(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 5));
        let config = parsed(&own);
        assert_eq!(config.limiter.id, node().id);
        assert_eq!(config.policies.unwrap().source.to_string(), "/etc/a \"b\" ${c}.toml");
        assert_eq!(config.listen.http, ListenAddress::Tcp(node().http.into()));
        assert_eq!(config.listen.admin, node().admin.into());
        let StoreBackend::Redis(redis) = &config.limiter.store else {
            panic!("{:?}", config.limiter.store)
        };
        assert_eq!(Ok(redis.url.clone()), RedisUrl::parse("redis://127.0.0.1:5/0"));
        let cluster = config.limiter.cluster.expect("a cluster");
        assert_eq!(cluster.advertise, NodeAddress::Address(node().cluster.into()));
        assert_eq!(cluster.regions.map(|r| r.iter().count()), Some(1));
        assert_eq!(cluster.seeds, [NodeAddress::Address(node().seeds[0].into())]);
    }

    #[test]
    fn external_redis_uses_region_namespace() {
        let url = "redis://host:1/1".to_owned();
        let namespace = "tidegate-3".to_owned();
        let config = parsed(&DevStore::ExternalRedis { url, namespace });
        let StoreBackend::Redis(redis) = &config.limiter.store else {
            panic!("{:?}", config.limiter.store)
        };
        assert_eq!(Ok(redis.url.clone()), RedisUrl::parse("redis://host:1/1"));
        assert_eq!(redis.namespace, "tidegate-3");
        assert!(matches!(parsed(&DevStore::Memory).limiter.store, StoreBackend::Memory(_)));
    }
}
