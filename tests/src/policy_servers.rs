//! Real etcd and PostgreSQL servers to load policies from, each in its own temporary directory.

use std::{
    ffi::OsString,
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt as _,
    path::Path,
    time::Duration,
};

use rcgen::generate_simple_self_signed;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::process::Command;

use crate::{child::Process, eventually, programs};

/// How long a server may take to start.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// The nodes' password, chosen to need percent-encoding in a URL.
const PASSWORD: &str = "p@ss/word";
const PASSWORD_IN_URL: &str = "p%40ss%2Fword";

/// Runs a command line in `home`, and returns its error output if it fails.
async fn run(line: &[OsString], home: &Path) -> Result<(), String> {
    let mut command = Command::new(&line[0]);
    command.args(&line[1..]).env("PATH", programs::path()).current_dir(home);
    let output = command.output().await.unwrap_or_else(|error| panic!("{:?}: {error}", line[0]));
    if output.status.success() {
        Ok(())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).into())
    }
}

fn start(name: &str, line: &[OsString], home: &Path) -> Process {
    Process::start_program(name, Path::new(&line[0]), &line[1..], &home.join("server.log"), home)
}

fn words(text: &str) -> Vec<OsString> {
    text.split_whitespace().map(OsString::from).collect()
}

/// Creates a world-writable directory containing `tls.crt` and `tls.key` for `localhost`.
fn home_with_certificate() -> TempDir {
    let home = tempfile::tempdir().expect("a directory can be made");
    fs::set_permissions(home.path(), Permissions::from_mode(0o777)).expect("it is ours");
    let made = generate_simple_self_signed(["localhost".to_owned()]).expect("a certificate");
    fs::write(home.path().join("tls.crt"), made.cert.pem()).expect("it can be written");
    fs::write(home.path().join("tls.key"), made.signing_key.serialize_pem())
        .expect("it can be written");
    home
}

/// A single-member etcd cluster with TLS and password authentication.
#[derive(Debug)]
pub struct EtcdServer {
    /// The server process.
    pub process: Process,
    home: TempDir,
    line: Vec<OsString>,
    port: u16,
}

impl EtcdServer {
    /// Starts etcd on the given client and peer ports, and waits until it responds.
    ///
    /// # Panics
    ///
    /// On timeout.
    pub async fn start(port: u16, peer_port: u16) -> Self {
        let home = home_with_certificate();
        let line = words(&format!(
            "etcd --data-dir data --listen-client-urls https://127.0.0.1:{port} --advertise-client-urls \
             https://localhost:{port} --listen-peer-urls http://127.0.0.1:{peer_port} --cert-file tls.crt --key-file \
             tls.key --bcrypt-cost 4"
        ));
        let server = Self { process: start("etcd", &line, home.path()), home, line, port };
        for command in
            [&format!("user add root:{PASSWORD}"), "user grant-role root root", "auth enable"]
        {
            server.control(&words(command)).await;
        }
        server
    }

    async fn control(&self, command: &[OsString]) {
        let access = format!(
            "etcdctl --endpoints https://localhost:{} --cacert tls.crt --user root:{PASSWORD}",
            self.port
        );
        let line = [&words(&access), command].concat();
        eventually(STARTUP_TIMEOUT, "etcd answers", async || run(&line, self.home.path()).await)
            .await;
    }

    /// Returns `[policies]` settings for the prefix `/t/`. The first endpoint is deliberately unreachable.
    pub fn settings(&self) -> String {
        let port = self.port;
        let ca = self.home.path().join("tls.crt");
        format!(
            "source = 'etcds://root:{PASSWORD_IN_URL}@localhost:1,localhost:{port}/t/', ca = {ca:?}"
        )
    }

    /// Writes a key.
    pub async fn put(&self, key: &str, value: &str) {
        self.control(&["put".into(), key.into(), value.into()]).await;
    }

    /// Restarts a killed server with its existing data.
    pub fn restart(&mut self) {
        self.process = start("etcd", &self.line, self.home.path());
    }
}

/// PostgreSQL with TLS, a password, and the table of `config/rate_limits.sql`.
#[derive(Debug)]
pub struct PostgresServer {
    process: Process,
    home: TempDir,
    line: Vec<OsString>,
    port: u16,
}

/// Builds an unprivileged command line, since PostgreSQL programs refuse to run as root.
fn postgres_line(program: &str, arguments: &str) -> Vec<OsString> {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let installed = versions
        .map(|version| version.path().join("bin").join(program))
        .filter(|path| path.exists());
    let mut line = as_ordinary_user();
    line.push(installed.max().unwrap_or_else(|| programs::find(program)).into());
    [line, words(arguments)].concat()
}

fn as_ordinary_user() -> Vec<OsString> {
    let is_root = rustix::process::geteuid().is_root();
    words(if is_root {
        "setpriv --reuid nobody --regid nogroup --clear-groups --pdeathsig KILL"
    } else {
        ""
    })
}

impl PostgresServer {
    /// Starts PostgreSQL on `port` and waits until it responds.
    ///
    /// # Panics
    ///
    /// If it fails to start.
    pub async fn start(port: u16) -> Self {
        let home = home_with_certificate();
        let create = postgres_line(
            "initdb",
            "-D data -U admin --no-sync --auth-local trust --auth-host scram-sha-256",
        );
        run(&create, home.path()).await.expect("a database can be made");
        let copy = [as_ordinary_user(), words("install -m 600 tls.crt tls.key data")].concat();
        run(&copy, home.path()).await.expect("the certificate can be copied");
        let arguments = format!(
            "-D data -p {port} -k {} -c listen_addresses=127.0.0.1 -c fsync=off -c ssl=on -c ssl_cert_file=tls.crt \
             -c ssl_key_file=tls.key -c shared_buffers=1MB -c dynamic_shared_memory_type=mmap \
             -c max_prepared_transactions=1",
            home.path().display()
        );
        let line = postgres_line("postgres", &arguments);
        let server = Self { process: start("postgres", &line, home.path()), home, line, port };
        server.execute(include_str!("../../config/rate_limits.sql")).await;
        server
            .execute(&format!(
                "CREATE USER node PASSWORD '{PASSWORD}'; GRANT SELECT ON rate_limits, rate_limits_changes TO node"
            ))
            .await;
        server
    }

    /// Returns `[policies]` settings that point at the table.
    pub fn settings(&self) -> String {
        let port = self.port;
        let ca = self.home.path().join("tls.crt");
        let url = format!(
            "postgres://node:{PASSWORD_IN_URL}@localhost:{port}/postgres?table=rate_limits&sslmode=require"
        );
        format!("source = '{url}', ca = {ca:?}")
    }

    /// Runs SQL as the owner, retrying until the server responds.
    pub async fn execute(&self, sql: &str) {
        let access = format!(
            "-X -h {} -p {} -U admin -d postgres -c",
            self.home.path().display(),
            self.port
        );
        let line = [postgres_line("psql", &access), vec![sql.into()]].concat();
        eventually(STARTUP_TIMEOUT, "PostgreSQL answers", async || {
            run(&line, self.home.path()).await
        })
        .await;
    }

    /// Signals the server and all of its per-connection processes.
    pub fn signal(&self, signal: Signal) {
        let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
        let marks = ["Pid", "PPid"].map(|field| format!("\n{field}:\t{}\n", self.process.pid()));
        let own = processes.filter(|one| {
            let status = fs::read_to_string(one.path().join("status")).unwrap_or_default();
            marks.iter().any(|mark| status.contains(mark))
        });
        // Collect the PIDs first, because killing the parent reparents its children.
        let pids: Vec<_> =
            own.filter_map(|one| Pid::from_raw(one.file_name().to_str()?.parse().ok()?)).collect();
        for pid in pids {
            // The process may already have exited.
            let _sent = kill_process(pid, signal);
        }
    }

    /// Restarts a killed server with its existing data.
    pub async fn restart(&mut self) {
        // PostgreSQL refuses to start while processes from the previous run remain.
        let is_up = postgres_line(
            "pg_isready",
            &format!("-h {} -p {}", self.home.path().display(), self.port),
        );
        eventually(STARTUP_TIMEOUT, "PostgreSQL runs again", async || {
            if self.process.has_ended() {
                self.process = start("postgres", &self.line, self.home.path());
            }
            run(&is_up, self.home.path()).await
        })
        .await;
    }
}
