//! Redis over TLS, with server verification and optional client certificates.

use std::{fs, path::Path};

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, SanType};
use tidegate_system::certs;
use tidegate_tests::{
    SOON, ensure, eventually,
    ports::RedisPort,
    redis_server::RedisServer,
    sentinel::Sentinel,
    site::{LONG_TIMEOUT, Site, TestNode},
};

const POLICIES: &str = r#"
[[policy]]
name = "all"
key = ["api_key"]
on_store_failure = "closed"
[[policy.limit]]
name = "quota"
quota = 3
window = "400d"
"#;
const KEY: [(&str, &str); 1] = [("api_key", "k")];

/// Issues a localhost certificate and key from the CA in `dir`.
fn make(dir: &Path, name: &str) {
    let ca = dir.join(certs::CA_CERT_FILE);
    let ca_key = dir.join(certs::CA_KEY_FILE);
    let read = |path: &Path| fs::read_to_string(path).expect("it is there");
    let signer = KeyPair::from_pem(&read(&ca_key)).expect("a key");
    let issuer = Issuer::from_ca_cert_pem(&read(&ca), signer).expect("a pair");
    let mut params = CertificateParams::new(["localhost".to_owned()]).expect("a name");
    params.subject_alt_names.push(SanType::IpAddress([127, 0, 0, 1].into()));
    let key = KeyPair::generate().expect("a key");
    let certificate = params.signed_by(&key, &issuer).expect("a certificate");
    let write = |extension: &str, text: String| {
        fs::write(dir.join(format!("{name}.{extension}")), text).expect("a file");
    };
    write("pem", certificate.pem());
    write("key", key.serialize_pem());
}

/// Starts a server that requires a client certificate from the CA in `dir`. Returns it with its TLS port.
async fn server(dir: &Path) -> (RedisServer, RedisPort) {
    server_with(dir, &[]).await
}

/// Like `server`, with extra arguments.
async fn server_with(dir: &Path, more: &[&str]) -> (RedisServer, RedisPort) {
    for name in ["server", "node"] {
        make(dir, name);
    }
    let path = |name: &str| dir.join(name).display().to_string();
    let port = RedisPort::claim();
    let cert = path("server.pem");
    let key = path("server.key");
    let ca = path(certs::CA_CERT_FILE);
    let arguments = [
        "--tls-port",
        &port.number.to_string(),
        "--tls-cert-file",
        &cert,
        "--tls-key-file",
        &key,
        "--tls-ca-cert-file",
        &ca,
        "--tls-auth-clients",
        "yes",
        "--bind",
        "127.0.0.1",
        "127.0.0.2",
    ];
    let arguments = [&arguments, more].concat();
    (RedisServer::start_with(&arguments).await.expect("redis-server with TLS"), port)
}

fn serve(site: &Site, name: &str, store: &str) -> TestNode {
    let spec = site.spec("eu", name);
    site.serve(
        &spec,
        &site.config_alone(&spec, &format!("kind = \"redis\"\n{LONG_TIMEOUT}\n{store}")),
    )
}

#[tokio::test]
async fn new_connections_use_rotated_certificates_or_the_last_valid_ones() {
    let site = Site::new(POLICIES);
    let dir = site.ca("tls");
    let (redis, tls) = server(&dir).await;
    let files = "ca = 'tls/ca.pem'\ncert = 'tls/node.pem'\nkey = 'tls/node.key'";
    let served =
        serve(&site, "eu-0", &format!("url = 'rediss://127.0.0.1:{}'\n{files}", tls.number));
    served.node.ready(SOON).await;
    let reconnect = async |caller| {
        assert!(redis.command::<u64>(&["CLIENT", "KILL", "TYPE", "normal"]).await.unwrap() > 0);
        served.node.admits(&[("api_key", caller)], SOON).await;
    };

    // Replace the CA and both certificates. Setting any TLS file makes Redis reload all of them.
    fs::remove_dir_all(&dir).unwrap();
    site.ca("tls");
    make(&dir, "server");
    make(&dir, "node");
    let ca = dir.join(certs::CA_CERT_FILE).display().to_string();
    redis.command::<()>(&["CONFIG", "SET", "tls-ca-cert-file", &ca]).await.unwrap();
    reconnect("rotated").await;

    site.write("tls/node.key", "half written");
    reconnect("invalid").await;
    served.process.wait_for_log("store.key").await;
}

#[tokio::test]
async fn mutual_tls_verifies_both_certificates() {
    let site = Site::new(POLICIES);
    let dir = site.ca("redis-ca");
    let (redis, tls) = server(&dir).await;
    let port = tls.number;
    let of = |name: &str| dir.join(name).display().to_string();
    let ca = of(certs::CA_CERT_FILE);
    let cert = of("node.pem");
    let key = of("node.key");
    let url = format!("url = \"rediss://127.0.0.1:{port}/0\"\n");
    let whole = format!("{url}ca = \"{ca}\"\ncert = \"{cert}\"\nkey = \"{key}\"\n");
    let served = serve(&site, "eu-0", &whole);
    served.node.ready(SOON).await;
    assert_eq!(served.node.spend(&KEY, 5).await, 3);
    let keys = redis.command::<u64>(&["DBSIZE"]).await.expect("it answers without TLS too");
    assert!(keys >= 2, "{keys}: marker and record");

    // A node needs a client certificate, the server's CA and a matching server name. If any is missing, it runs without
    // its store and reports why.
    let other_ca = site.ca("another-ca").join(certs::CA_CERT_FILE).display().to_string();
    let own = format!("cert = \"{cert}\"\nkey = \"{key}\"\n");
    let elsewhere = url.replace("127.0.0.1", "127.0.0.2");
    for (name, store, cause) in [
        ("eu-1", format!("{url}ca = \"{ca}\"\n"), "CertificateRequired"),
        ("eu-2", format!("{url}ca = \"{other_ca}\"\n{own}"), "invalid peer certificate"),
        ("eu-3", format!("{url}{own}"), "invalid peer certificate: UnknownIssuer"),
        ("eu-4", format!("{elsewhere}ca = \"{ca}\"\n{own}"), "write the host in `store.url`"),
    ] {
        let served = serve(&site, name, &store);
        eventually(SOON, &format!("{name} reports that it has no store"), async || {
            let log = served.process.log();
            ensure(log.contains("redis cannot be used") && log.contains(cause), || log)?;
            let (status, body) = served.node.readyz().await?;
            ensure(status == 503 && body["store"] != "ok", || format!("{status} {body}"))?;
            let check = served.node.try_check(&KEY).await?;
            let reason = check.reason.as_deref();
            ensure(!check.allowed && reason == Some("store_unavailable"), || format!("{check:?}"))
        })
        .await;
        served.stop().await;
    }
    served.stop().await;
}

/// The Sentinel reports an IP address, but the certificate only has a DNS name.
#[tokio::test]
async fn tls_sentinel_with_password_and_pinned_certificate() {
    let site = Site::new(POLICIES);
    let mut params = CertificateParams::new(["localhost".to_owned()]).expect("a name");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained); // Matches the OpenSSL default.
    let key = KeyPair::generate().expect("a key");
    let cert = site.write("own.pem", &params.self_signed(&key).expect("a certificate").pem());
    let key = site.write("own.key", &key.serialize_pem());
    let cert = cert.to_str().expect("text");
    let key = key.to_str().expect("text");
    let server_port = RedisPort::claim();
    let sentinel_port = RedisPort::claim();
    let settings = |port: &RedisPort| {
        let port = port.number.to_string();
        [
            ("port", &*port),
            ("cert-file", cert),
            ("key-file", key),
            ("ca-cert-file", cert),
            ("replication", "yes"),
            ("auth-clients", "no"),
        ]
        .map(|(name, value)| format!("tls-{name} {value}\n"))
        .concat()
    };
    let file = site.write("tls.conf", &settings(&server_port));
    let _redis = RedisServer::start_with(&["--include", file.to_str().expect("text")])
        .await
        .expect("redis-server");
    let _sentinel =
        Sentinel::with(server_port.number, &(settings(&sentinel_port) + "requirepass right"));
    site.write("right", "right");
    site.write("wrong", "wrong");
    let store = |host: &str, more: &str| {
        format!(
            "url = 'rediss-sentinel://{host}:{}/main'\nca = 'own.pem'\n{more}\n",
            sentinel_port.number
        )
    };
    let right = "sentinel_password_file = 'right'";
    for (name, store, admitted) in [
        ("eu-0", store("localhost", right), 2),
        ("eu-1", store("127.0.0.1", right) + "tls_name = 'localhost'\n", 1),
    ] {
        let served = serve(&site, name, &store);
        served.node.ready(SOON).await;
        assert_eq!(served.node.spend(&KEY, 2).await, admitted);
        served.stop().await;
    }
    for (name, store, reason) in [
        (
            "eu-2",
            store("localhost", ""),
            "it requires a password: set `store.sentinel_password_file`",
        ),
        (
            "eu-3",
            store("localhost", "sentinel_password_file = 'wrong'"),
            "password in `store.sentinel_password_file`",
        ),
        ("eu-4", store("localhost", right) + "tls_name = 'other'\n", "not valid for name"),
    ] {
        let served = serve(&site, name, &store);
        eventually(SOON, reason, async || {
            let (status, body) = served.node.readyz().await?;
            ensure(status == 503 && body["reasons"].to_string().contains(reason), || {
                body.to_string()
            })
        })
        .await;
        served.stop().await;
    }
}

#[tokio::test]
async fn a_url_with_the_wrong_scheme_for_tls_is_reported() {
    let site = Site::new(POLICIES);
    let dir = site.ca("redis-ca");
    let (redis, tls) = server(&dir).await;
    let port = tls.number;
    let ca = format!("ca = \"{}\"\n", dir.join(certs::CA_CERT_FILE).display());
    let plain = format!("127.0.0.1:{}", redis.port());
    let with_tls = format!("127.0.0.1:{port}");
    let needs_tls = "begin `store.url` with rediss://";
    let has_none = "begin `store.url` with redis://";
    for (name, store, reason) in [
        ("eu-0", format!("url = \"redis://{with_tls}\"\n"), needs_tls),
        ("eu-1", format!("url = \"redis-cluster://{with_tls}\"\n"), needs_tls),
        ("eu-2", format!("url = \"rediss://{plain}\"\n{ca}"), has_none),
        ("eu-3", format!("url = \"rediss-cluster://{plain}\"\n{ca}"), has_none),
    ] {
        let served = serve(&site, name, &store);
        eventually(SOON, &format!("{name} reports how to correct the URL"), async || {
            let log = served.process.log();
            ensure(log.contains(reason), || log)?;
            let (status, body) = served.node.readyz().await?;
            let reasons = body["reasons"].to_string();
            ensure(status == 503 && reasons.contains(reason), || format!("{status} {body}"))
        })
        .await;
        served.stop().await;
    }
}

#[tokio::test]
async fn missing_or_invalid_certificate_fails_startup() {
    let site = Site::new(POLICIES);
    let spec = site.spec("eu", "eu-0");
    let nowhere = "url = \"rediss://127.0.0.1:1/0\"\nca = \"nowhere.pem\"\n";
    let config = site.config_alone(&spec, &format!("kind = \"redis\"\n{nowhere}"));
    let (code, log) = site.rejected(&spec, &config).await;
    assert_eq!(code, Some(2));
    assert!(log.contains("store.ca") && log.contains("nowhere.pem"), "{log}");
    fs::write(site.home().join("text.pem"), "no certificate").expect("written");
    let text = nowhere.replace("nowhere.pem", "text.pem");
    let config = site.config_alone(&spec, &format!("kind = \"redis\"\n{text}"));
    let (code, log) = site.rejected(&spec, &config).await;
    assert_eq!(code, Some(2), "{log}");
    assert!(log.contains("store"), "{log}");
}

/// The servers of a cluster that use TLS among themselves report their TLS ports to TLS clients.
#[tokio::test]
async fn a_cluster_over_tls_requires_certificates_too() {
    let site = Site::new(POLICIES);
    let dir = site.ca("redis-ca");
    // The certificate does not have this address, only the name in the URL.
    let cluster_args =
        ["--cluster-enabled", "yes", "--tls-cluster", "yes", "--cluster-announce-ip", "127.0.0.2"];
    let (redis, tls) = server_with(&dir, &cluster_args).await;
    let port = tls.number;
    redis.command::<()>(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]).await.expect("it takes slots");
    // A new primary rejects writes for its first two seconds.
    eventually(SOON, "the cluster is up", async || {
        let info: String =
            redis.command(&["CLUSTER", "INFO"]).await.map_err(|error| error.to_string())?;
        ensure(info.contains("cluster_state:ok"), || info)
    })
    .await;
    let of = |name: &str| dir.join(name).display().to_string();
    let ca = of(certs::CA_CERT_FILE);
    let cert = of("node.pem");
    let key = of("node.key");
    let url = format!("url = \"rediss-cluster://localhost:{port}\"\n");
    let whole = format!("{url}ca = \"{ca}\"\ncert = \"{cert}\"\nkey = \"{key}\"\n");
    let served = serve(&site, "eu-0", &whole);
    served.node.ready(SOON).await;
    assert_eq!(served.node.spend(&KEY, 5).await, 3);
    served.stop().await;

    // A node without a certificate is rejected.
    let served = serve(&site, "eu-1", &format!("{url}ca = \"{ca}\"\n"));
    eventually(SOON, "the server refuses the node", async || {
        let (status, body) = served.node.readyz().await?;
        ensure(status == 503 && body["store"] == "unreachable", || format!("{status} {body}"))
    })
    .await;
    served.node.accepts(SOON).await;
    assert!(!served.node.check(&KEY, 1).await.allowed);
    served.stop().await;
}
