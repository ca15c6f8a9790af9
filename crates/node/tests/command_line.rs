//! The command line as scripts see it: exit codes, and which stream has which output.

use std::{
    fs,
    io::{self, BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    path::Path,
    process::{Child, Command, Output, Stdio},
};

fn tidegate() -> Command {
    Command::new(env!("CARGO_BIN_EXE_tidegate"))
}

fn run(arguments: &[&str]) -> Output {
    tidegate().args(arguments).output().expect("the executable starts")
}

fn code(output: &Output) -> Option<i32> {
    output.status.code()
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn help_goes_to_stdout_and_usage_errors_to_stderr() {
    let help = run(&["--help"]);
    assert_eq!(code(&help), Some(0));
    assert!(String::from_utf8_lossy(&help.stdout).contains("bench"));
    for wrong in [&[][..], &["frobnicate"], &["bench", "--rate", "fast"], &["check", "novalue"]] {
        let output = run(wrong);
        assert_eq!(code(&output), Some(2), "{wrong:?}");
        assert!(output.stdout.is_empty() && !output.stderr.is_empty(), "{wrong:?}");
    }
}

#[test]
fn completions_have_commands_and_options_but_nothing_hidden() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let output = run(&["completions", shell]);
        assert_eq!(code(&output), Some(0), "{shell}: {}", stderr(&output));
        let script = String::from_utf8_lossy(&output.stdout);
        for word in ["serve", "explain", "token-file", "version"] {
            assert!(script.contains(word), "{shell} lacks {word}");
        }
        assert!(!script.contains("exec-child"), "{shell}");
    }
}

#[test]
fn a_large_import_is_read_with_and_without_a_temporary_directory() {
    let dir = tempfile::tempdir().expect("a folder");
    let file = dir.path().join("usage.csv");
    let row = format!("{},1\n", "a".repeat(60_000));
    fs::write(&file, format!("customer,used\n{}", row.repeat(600))).expect("it is writable");
    let closed = TcpListener::bind("127.0.0.1:0").and_then(|it| it.local_addr()).expect("a port");

    for temporary in [dir.path().to_owned(), dir.path().join("missing")] {
        let mut import = tidegate();
        import.arg("import").arg(&file).arg(format!("--url=http://{closed}"));
        let output = import.env("TMPDIR", temporary).output().expect("the executable starts");
        assert_eq!(code(&output), Some(3), "only the node is missing: {}", stderr(&output));
    }
}

#[test]
fn policies_are_explained_for_a_request() {
    let dir = tempfile::tempdir().expect("a folder");
    let file = dir.path().join("policies.toml");
    let text = r#"
        [[policy]]
        name = "api"
        match = { route = "/api/**" }
        key = ["api_key", "ip"]
        [[policy.limit]]
        name = "hourly"
        quota = 100
        window = "1h"
        scope = "global"
        [policy.tier.premium]
        quota.hourly = 5_000
        [[policy]]
        name = "writes"
        match = { method = "POST" }
        key = ["api_key"]
        [[policy.limit]]
        name = "daily"
        quota = 7
        window = "day"
    "#;
    fs::write(&file, text).expect("written");
    let explain = |attributes: &[&str]| {
        let output =
            run(&[&["policy", "explain", file.to_str().expect("text")], attributes].concat());
        (code(&output), String::from_utf8_lossy(&output.stdout).into_owned())
    };
    let expected = "api applies\n  caller: api_key=k\n  \
                    hourly: 5000 in 1h in all regions (tier \"premium\" instead of 100)\n\
                    writes does not apply: method=GET does not match \"POST\"\n";
    let request = ["api_key=k", "route=/api/x", "tier=premium", "method=GET"];
    assert_eq!(explain(&request), (Some(0), expected.to_owned()));
    let (code, text) = explain(&["route=/x"]);
    assert_eq!(code, Some(1));
    assert!(text.contains("the request has no attribute method\nNo policy applies"), "{text}");
}

#[test]
fn serve_rejects_unsupported_trace_settings() {
    let serve = tidegate()
        .arg("serve")
        .env("OTEL_EXPORTER_OTLP_ENDPOINT", "http://127.0.0.1:4317")
        .env("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc")
        .output()
        .expect("the executable starts");
    assert_eq!(code(&serve), Some(2));
    let message = stderr(&serve);
    assert!(message.contains("OTEL_EXPORTER_OTLP_PROTOCOL: expected `http/protobuf`"), "{message}");
}

#[test]
fn unreachable_node_exits_with_3() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    drop(listener);
    let url = format!("http://{address}");
    let output = run(&["bench", "--url", &url, "--rate", "10", "--duration", "100ms"]);
    assert_eq!(code(&output), Some(3));
    assert!(stderr(&output).contains(&address));
    let output = run(&["check", "--url", &url, "api_key=k"]);
    assert_eq!(code(&output), Some(3));
    assert!(output.stdout.is_empty() && stderr(&output).contains(&address));
    assert_eq!(code(&run(&["check", "--url", "no-url", "api_key=k"])), Some(2));
}

#[test]
fn certs_writes_ca_and_node_files() {
    let home = tempfile::tempdir().expect("a directory");
    let path = |name: &str| home.path().join(name).display().to_string();
    let ca = path("ca");
    let node = path("eu-0");
    assert_eq!(code(&run(&["certs", "ca", "--out", &ca])), Some(0));
    let make = |name: &str| {
        run(&["certs", "node", "--ca", &ca, "--region", "eu", "--node", name, "--out", &node])
    };
    assert_eq!(code(&make("eu-0")), Some(0));
    for file in ["ca/ca.pem", "ca/ca.key", "eu-0/node.pem", "eu-0/node.key"] {
        let pem = fs::read_to_string(home.path().join(file)).expect("was written");
        assert!(pem.starts_with("-----BEGIN "), "{file}");
    }
    assert_eq!(code(&make("no/name")), Some(2));
    let short = path("short");
    let out = path("late");
    assert_eq!(code(&run(&["certs", "ca", "--out", &short, "--validity", "90d"])), Some(0));
    let names =
        ["certs", "node", "--region", "eu", "--node", "eu-0", "--ca", &short, "--out", &out];
    let warned = run(&names);
    assert_eq!(code(&warned), Some(0));
    assert!(stderr(&warned).contains("together with the CA"), "{}", stderr(&warned));
    let valid = |time: &str| run(&[&names[..], &["--validity", time]].concat());
    assert_eq!((code(&valid("30d")), &*stderr(&valid("90d"))), (Some(0), ""));
    assert!(stderr(&valid("1s")).contains("1m to 36500d") && code(&valid("90")) == Some(2));
    let again = run(&["certs", "ca", "--out", &ca]);
    assert_eq!(code(&again), Some(2), "an authority is not overwritten");
}

#[test]
fn serve_check_validates_all_files() {
    let home = tempfile::tempdir().expect("a directory");
    let path = |name: &str| home.path().join(name).display().to_string();
    let write = |name: &str, text: &str| fs::write(home.path().join(name), text).expect("writes");
    run(&["certs", "ca", "--out", &path("ca")]);
    let names = ["--region", "eu", "--node", "eu-0"];
    run(&[&["certs", "node", "--ca", &path("ca"), "--out", &path("")][..], &names].concat());
    write("secret", &"a".repeat(64));
    write("policies.toml", "policy = []");
    // Use a busy address to prove that --check does not bind it.
    let busy = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = busy.local_addr().expect("bound");
    let config = format!(
        "region = \"eu\"\nnode = \"${{CHECKED_NODE}}\"\npolicies = \"policies.toml\"\nlisten.http = \"{address}\"\n\
         [store]\nsnapshot = \"counts\"\n[cluster]\nlisten = \"0.0.0.0:7946\"\nadvertise = \"nowhere.invalid:7946\"\n\
         ca = \"ca/ca.pem\"\ncert = \"node.pem\"\nkey = \"node.key\"\nsecret_file = \"secret\"\n"
    );
    let check = |text: &str| {
        write("node.toml", text);
        let mut command = tidegate();
        command.args(["serve", "--check", "--config", &path("node.toml")]);
        let output = command.env("CHECKED_NODE", "eu-0").output().expect("the executable starts");
        (code(&output), String::from_utf8_lossy(&output.stdout).into_owned())
    };
    assert_eq!(check(&config), (Some(0), String::new()));

    let (exit, errors) = check(&config.replace("CHECKED_NODE", "NO_SUCH_NODE"));
    assert_eq!(exit, Some(2));
    let expected =
        "node.toml:2: field \"node\": the environment variable NO_SUCH_NODE is not set\n";
    assert!(errors.ends_with(expected) && errors.lines().count() == 1, "{errors}");

    write("counts", "not a snapshot");
    let (exit, errors) = check(&config);
    assert_eq!(exit, Some(2));
    assert!(errors.contains("cannot use the snapshot"), "{errors}");

    write("policies.toml", "[[policy]]\nname = 1\n");
    let wrong = config.replace("\"node.pem\"", "\"none.pem\"").replace("\"counts", "\"none/counts");
    let (exit, errors) = check(&wrong);
    assert_eq!(exit, Some(2));
    for expected in ["policies.toml:2: ", "none.pem (`cluster.cert`)", "(`store.snapshot`)"] {
        assert!(errors.contains(expected), "{expected}: {errors}");
    }
}

#[test]
fn policy_check_prints_one_error_per_line() {
    let home = tempfile::tempdir().expect("a directory");
    let file = home.path().join("policies.toml");
    let check = |text: &str| {
        fs::write(&file, text).expect("writes");
        run(&["policy", "check", &file.display().to_string()])
    };
    let sound = check(include_str!("../../../config/quickstart.toml"));
    assert_eq!((code(&sound), &*sound.stdout), (Some(0), &b""[..]));
    assert!(stderr(&sound).contains("is valid (policies: "), "{}", stderr(&sound));
    let small = "[[policy]]\nname = \"a\"\nkey = []\n[[policy.limit]]\nname = \"l\"\nquota = 60\n\
                 window = \"1s\"\nalgorithm = \"fixed-window\"\nscope = \"global\"\nconsistency = \"strict\"\n";
    let warned = check(small);
    assert_eq!((code(&warned), &*warned.stdout), (Some(0), &b""[..]));
    let warnings = stderr(&warned);
    let is_warning = |line: &&str| line.contains("warning: ") && line.contains("strict");
    assert_eq!(warnings.lines().filter(is_warning).count(), 1, "{warnings}");
    let wrong = check("[[policy]]\nname = \"a\"\nkey = [[]]\n");
    assert_eq!(code(&wrong), Some(2));
    let text = String::from_utf8_lossy(&wrong.stdout).into_owned();
    let begin = format!("{}:", file.display());
    assert!(
        text.lines().count() > 1 && text.lines().all(|line| line.starts_with(&begin)),
        "{text}"
    );
}

#[test]
fn policy_check_rejects_directory_without_policies() {
    let home = tempfile::tempdir().expect("a directory");
    let check = || run(&["policy", "check", &home.path().display().to_string()]);
    fs::write(home.path().join("shop.txt"), "domain: shop\n").expect("writes");
    assert_eq!(code(&check()), Some(2));
    fs::write(home.path().join("shop.yaml"), "domain: shop\n").expect("writes");
    let found = check();
    assert_eq!(code(&found), Some(0));
    assert!(stderr(&found).contains("(domains: shop)"), "{}", stderr(&found));
}

#[test]
fn dev_names_the_port_that_is_in_use() {
    let home = tempfile::tempdir().expect("a directory");
    let policies = home.path().join("policies.toml");
    fs::write(&policies, "policy = []").expect("writes");
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    // The second region's HTTP port is ten above the base.
    let port = listener.local_addr().expect("bound").port();
    let base = (port - 10).to_string();
    let policies = policies.display().to_string();
    let dev = ["dev", "--regions", "eu,us", "--base-port", &base, "--policies", &policies];
    let output = run(&dev);
    assert_eq!(code(&output), Some(2));
    assert!(output.stdout.is_empty());
    // Another port of the range may be in use by chance; then that one is reported.
    assert!(stderr(&output).contains("in use; nothing was started"), "{}", stderr(&output));
}

#[test]
fn dev_rejects_missing_policy_file() {
    let output = run(&["dev", "--regions", "eu", "--policies", "/no/such/file"]);
    assert_eq!(code(&output), Some(2));
    assert!(stderr(&output).contains("/no/such/file"));
}

#[test]
fn dev_rejects_invalid_redis_url_before_starting() {
    let home = tempfile::tempdir().expect("a directory");
    let policies = home.path().join("policies.toml");
    fs::write(&policies, "policy = []").expect("writes");
    let policies = policies.display().to_string();
    // Retry in case a port happens to be in use.
    let message = (0..5).map(|_| {
        let free = TcpListener::bind("127.0.0.1:0").expect("a port");
        let base = free.local_addr().expect("bound").port().min(65_000).to_string();
        drop(free);
        let dev = ["dev", "--regions", "eu", "--base-port", &base, "--policies", &policies];
        let output = run(&[&dev[..], &["--store", "redis", "--redis-url", "nonsense"]].concat());
        assert_eq!(code(&output), Some(2));
        stderr(&output)
    });
    let message =
        message.into_iter().find(|message| !message.contains("in use")).expect("free ports");
    assert!(message.contains("store.url") && !message.contains("started"), "{message}");
}

/// `tidegate serve` with this limit of open files.
fn serve_with_files(files: u32, config: &Path) -> Command {
    let mut command = Command::new("sh");
    let script =
        format!("ulimit -n {files} && exec \"$0\" serve --log-format json --config \"$1\"");
    command.args(["-c", &script, env!("CARGO_BIN_EXE_tidegate")]).arg(config);
    command
}

/// A child that does not outlive its test.
struct Killed(Child);

impl Drop for Killed {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Waits until a node accepts checks, and returns its HTTP address and the log so far.
fn wait_accepted(log: &mut impl Iterator<Item = io::Result<String>>) -> (String, String) {
    let mut message = String::new();
    loop {
        let line = log.next().expect("it says that it has started").expect("reads");
        message += &line;
        let line: serde_json::Value = serde_json::from_str(&line).expect("JSON");
        if line["message"] == "checks are accepted" {
            return (line["http"].as_str().expect("an address").to_owned(), message);
        }
    }
}

#[test]
fn open_file_limit_lowers_max_connections() {
    let home = tempfile::tempdir().expect("a directory");
    let config = home.path().join("node.toml");
    let text = "[listen]\nhttp = \"127.0.0.1:0\"\nadmin = \"127.0.0.1:0\"\nmax_connections = 100\n";
    fs::write(&config, text).expect("writes");
    // 64 for the process, 256 for admin connections, and 2 × 64 for rejected connections.
    let output = serve_with_files(448, &config).output().expect("a shell starts");
    assert_eq!(code(&output), Some(2));
    let message = stderr(&output);
    assert!(
        message.contains("may open only 448 files, but a node needs at least 449"),
        "{message}"
    );

    let node = serve_with_files(451, &config).stderr(Stdio::piped()).spawn();
    let mut node = Killed(node.expect("a shell starts"));
    let mut log = BufReader::new(node.0.stderr.take().expect("it was asked for")).lines();
    let (address, message) = wait_accepted(&mut log);
    assert!(message.contains("`listen.max_connections` is lowered from 100 to 3"), "{message}");
    let mut open = Vec::new();
    for _ in 0..3 {
        let mut stream = TcpStream::connect(&address).expect("accepted");
        stream.write_all(b"GET /check HTTP/1.1\r\nHost: t\r\n\r\n").expect("written");
        let mut status = [0; 15];
        stream.read_exact(&mut status).expect("answered");
        assert_eq!(&status, b"HTTP/1.1 200 OK");
        open.push(stream);
    }
    let mut response = String::new();
    let mut further = TcpStream::connect(&address).expect("accepted");
    further.read_to_string(&mut response).expect("answered");
    assert!(response.starts_with("HTTP/1.1 503 "), "{response}");
}

#[test]
fn traces_follow_the_variables_that_only_the_sdk_reads() {
    let home = tempfile::tempdir().expect("a directory");
    let config = home.path().join("node.toml");
    let text = "[listen]\nhttp = \"127.0.0.1:0\"\nadmin = \"127.0.0.1:0\"\n";
    fs::write(&config, text).expect("writes");
    let collector = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}", collector.local_addr().expect("bound"));
    let node = tidegate()
        .args(["serve", "--log-format", "json", "--config"])
        .arg(&config)
        .env("OTEL_EXPORTER_OTLP_ENDPOINT", url)
        .env("OTEL_EXPORTER_OTLP_HEADERS", "api-key=a%20secret")
        .env("OTEL_RESOURCE_ATTRIBUTES", "team=edge")
        .env("OTEL_TRACES_SAMPLER", "always_on")
        .env("OTEL_BSP_SCHEDULE_DELAY", "10")
        .stderr(Stdio::piped())
        .spawn();
    let mut node = Killed(node.expect("it starts"));
    let mut log = BufReader::new(node.0.stderr.take().expect("it was asked for")).lines();
    let (address, _) = wait_accepted(&mut log);

    let mut caller = TcpStream::connect(&address).expect("accepted");
    let unsampled = "traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00";
    write!(caller, "GET /check HTTP/1.1\r\nHost: t\r\n{unsampled}\r\n\r\n").expect("written");
    let (mut exporter, _) = collector.accept().expect("it sends spans");
    let mut received = String::new();
    let mut buffer = [0; 4096];
    while !received.contains("rate_limit.check") {
        let length = exporter.read(&mut buffer).expect("reads");
        assert!(length > 0, "{received}");
        received += &String::from_utf8_lossy(&buffer[..length]);
    }
    assert!(received.contains("api-key: a secret\r\n"), "{received}");
    assert!(received.contains("team") && received.contains("edge"), "{received}");
}

#[test]
fn exec_child_runs_program() {
    let parent = std::process::id().to_string();
    let output =
        run(&["exec-child", "--parent", &parent, "--", "sh", "-c", "echo $0 $1", "a", "b"]);
    // The thread that forked is this test's, and lives on.
    assert_eq!(String::from_utf8_lossy(&output.stdout), "a b\n");
    assert_eq!(code(&output), Some(0));
}

#[test]
fn exec_child_fails_if_parent_is_gone() {
    // Process 1 is not the parent of this test's children.
    let output = run(&["exec-child", "--parent", "1", "--", "sh", "-c", "echo started"]);
    assert_eq!(code(&output), Some(1));
    assert!(output.stdout.is_empty());
}

#[test]
fn exec_child_dies_when_parent_is_killed() {
    let script = format!(
        "{} exec-child --parent $$ -- sh -c 'echo up; exec sleep 1000' & wait",
        env!("CARGO_BIN_EXE_tidegate")
    );
    let mut parent = Command::new("sh")
        .args(["-c", &script])
        .stdout(Stdio::piped())
        .spawn()
        .expect("a shell starts");
    let mut stdout = BufReader::new(parent.stdout.take().expect("it was asked for"));
    let mut line = String::new();
    stdout.read_line(&mut line).expect("reads");
    assert_eq!(line, "up\n");
    parent.kill().expect("it runs");
    parent.wait().expect("it was killed");
    // The child holds the pipe's write end, so EOF means it has died.
    assert_eq!(stdout.read_to_string(&mut line).expect("reads"), 0);
}

#[test]
fn a_forgotten_customer_directory_is_refused_however_the_configuration_is_named() {
    let home = tempfile::tempdir().expect("a directory");
    fs::create_dir(home.path().join("limits.state")).expect("creates");
    for (name, text) in [
        ("limits.state/customers.copy", ""),
        ("limits.toml", "policy = []"),
        ("node.toml", "policies = 'limits.toml'"),
    ] {
        fs::write(home.path().join(name), text).expect("writes");
    }

    for config in [Path::new("node.toml"), Path::new("./node.toml"), &home.path().join("node.toml")]
    {
        let mut command = tidegate();
        command.current_dir(&home).env_remove("STATE_DIRECTORY");
        let output = command.args(["serve", "--check", "--config"]).arg(config).output();
        let printed = output.expect("the executable starts").stdout;
        assert!(String::from_utf8_lossy(&printed).contains("customers.source"), "{config:?}");
    }
}
