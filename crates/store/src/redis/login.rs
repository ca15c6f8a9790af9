//! Redis credentials, and reloading them from files at runtime.

use std::{
    fmt, io, mem,
    path::{Path, PathBuf},
    sync::Arc,
};

use arc_swap::ArcSwapOption;
use tokio::task;
use tracing::{info, warn};

use super::{
    StoreError,
    url::{RedisServers, RedisUrl, UrlError},
};

/// The maximum size of a URL or password file. Redis does not accept longer passwords.
const MAX_FILE_BYTES: u64 = 16_384;

/// The reason that Redis credentials cannot be loaded. Messages never contain them.
#[derive(Debug, thiserror::Error)]
pub enum LoginError {
    /// Both the URL and a file provide a password.
    #[error("the URL has a password too: remove one of the two")]
    DuplicatePassword,
    /// A Sentinel password is set, but the URL names no sentinels.
    #[error("is for sentinels: leave it out, or write a url with redis-sentinel://")]
    NoSentinels,
    /// The URL file now names other servers.
    #[error(
        "{0} differs in more than user and password: restart the node to use this `store.url_file`"
    )]
    ServersChanged(PathBuf),
    /// The password file is unusable.
    #[error("{0} {1}")]
    PasswordFile(PathBuf, LoginFileError),
    /// The URL file is unusable.
    #[error("{0} {1}: write \"redis://127.0.0.1:6379/0\" into it")]
    UrlFile(PathBuf, LoginFileError),
    /// The task that reads the files panicked or was cancelled.
    #[error(transparent)]
    Task(#[from] task::JoinError),
}

/// The problem with a URL or password file. Messages follow its path.
#[derive(Debug, thiserror::Error)]
pub enum LoginFileError {
    /// The file cannot be opened or read.
    #[error("cannot be read: {0}")]
    Read(io::Error),
    /// The file contains only whitespace.
    #[error("is empty")]
    Empty,
    /// The URL in the file is invalid.
    #[error(transparent)]
    Url(#[from] UrlError),
}

/// Server credentials. `Debug` omits the user and password.
#[derive(Clone, Default)]
pub(super) struct RedisLogin {
    /// The credentials at node startup.
    pub(super) credentials: Credentials,
    pub(super) database: i64,
    pub(super) has_tls: bool,
    /// The file that contains the URL, and the URL without its credentials.
    url_file: Option<(PathBuf, Box<RedisUrl>)>,
    password_file: Option<PasswordFile>,
    history: Arc<LoginHistory>,
}

/// The arguments of `AUTH`.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Credentials {
    pub(super) user: Option<String>,
    pub(super) password: Option<String>,
}

#[derive(Clone)]
struct PasswordFile {
    path: PathBuf,
    /// The setting or variable that names it.
    setting: &'static str,
    /// Whether it may hold `user:password`.
    may_have_user: bool,
}

/// State shared by all connections with the same login, so that each event is logged once.
#[derive(Default)]
struct LoginHistory {
    /// The most recent file contents that a server accepted.
    accepted: ArcSwapOption<Credentials>,
    /// The most recent file contents that failed authentication.
    failed: ArcSwapOption<Credentials>,
    /// The error from the last attempt to load the files.
    read_error: ArcSwapOption<String>,
}

impl RedisUrl {
    /// Reads a URL from a file. Connections take user and password from that file again.
    pub fn read(file: &Path) -> Result<Self, LoginError> {
        let mut url = read_url(file)?;
        let mut servers = url.clone();
        servers.login.credentials = Credentials::default();
        url.login.url_file = Some((file.to_owned(), Box::new(servers)));
        Ok(url)
    }

    /// Whether the login has a password now.
    pub const fn has_password(&self) -> bool {
        self.login.credentials.password.is_some()
    }

    /// Reads the password from a file, and rereads it on each connect and whenever it changes.
    ///
    /// # Errors
    ///
    /// Fails if the file is unusable or the URL also contains a password.
    pub fn with_password_file(mut self, file: &Path) -> Result<Self, LoginError> {
        if self.has_password() {
            return Err(LoginError::DuplicatePassword);
        }
        self.login.follow(file, "store.password_file", false)?;
        Ok(self)
    }

    /// Takes `password` or `user:password` from the file named by `REDIS_AUTH_FILE`.
    pub fn follow_auth_file(&mut self, file: &Path) -> Result<(), LoginError> {
        self.login.follow(file, "REDIS_AUTH_FILE", true)
    }

    /// Takes the sentinels' password from a file.
    pub fn with_sentinel_password_file(mut self, file: &Path) -> Result<Self, LoginError> {
        let RedisServers::Sentinel { sentinel_login, .. } = &mut self.servers else {
            return Err(LoginError::NoSentinels);
        };
        sentinel_login.follow(file, "store.sentinel_password_file", false)?;
        Ok(self)
    }

    /// Sets the Sentinel credentials from `password` or `user:password`, if the URL lists sentinels.
    pub fn set_sentinel_auth(&mut self, text: &str) {
        if let RedisServers::Sentinel { sentinel_login, .. } = &mut self.servers {
            let credentials = Credentials::split(text);
            **sentinel_login = RedisLogin::new(credentials, 0, sentinel_login.has_tls);
        }
    }
}

impl Credentials {
    /// Parses `password` or `user:password`.
    fn split(text: &str) -> Self {
        let (user, password) = text.split_once(':').unwrap_or(("", text));
        Self { user: (!user.is_empty()).then(|| user.into()), password: Some(password.into()) }
    }
}

impl RedisLogin {
    pub(super) fn new(credentials: Credentials, database: i64, has_tls: bool) -> Self {
        Self { credentials, database, has_tls, ..Self::default() }
    }

    fn follow(
        &mut self,
        path: &Path,
        setting: &'static str,
        may_have_user: bool,
    ) -> Result<(), LoginError> {
        self.password_file = Some(PasswordFile { path: path.into(), setting, may_have_user });
        self.credentials = self.read_files()?;
        Ok(())
    }

    /// Whether user or password may change while the node runs.
    pub(super) const fn has_files(&self) -> bool {
        self.url_file.is_some() || self.password_file.is_some()
    }

    /// The setting that has the password.
    pub(super) const fn setting(&self) -> &'static str {
        match (&self.password_file, &self.url_file) {
            (Some(file), _) => file.setting,
            (None, Some(_)) => "store.url_file",
            (None, None) => "store.url",
        }
    }

    /// Reads the current credentials, falling back to the [last good](Self::last_good) ones if a file is unusable.
    pub(super) async fn current(&self) -> Credentials {
        if !self.has_files() {
            return self.credentials.clone();
        }
        let login = self.clone();
        let read = task::spawn_blocking(move || login.read_files()).await;
        let read = read.unwrap_or_else(|error| Err(error.into()));
        let read = read.map_err(|error| error.to_string());
        let before = self.history.read_error.swap(read.clone().err().map(Arc::new));
        if self.history.failed.load().as_deref() != read.as_ref().ok() {
            self.history.failed.store(None);
        }
        read.unwrap_or_else(|reason| {
            if before.as_deref() != Some(&reason) {
                warn!(%reason, "the redis credentials file is ignored; the last login stays in use");
            }
            self.last_good()
        })
    }

    /// Whether the files cannot be read, or have new credentials that no server has accepted.
    pub(super) fn has_unusable_files(&self) -> bool {
        let failed = self.history.failed.load();
        self.history.read_error.load().is_some()
            || failed.as_deref().is_some_and(|failed| *failed != self.last_good())
    }

    /// The most recent credentials that a server accepted, falling back to those loaded at startup.
    pub(super) fn last_good(&self) -> Credentials {
        self.history.accepted.load().as_deref().unwrap_or(&self.credentials).clone()
    }

    /// Records that a server has accepted the content of the files.
    pub(super) fn mark_accepted(&self, credentials: &Credentials) {
        let before = self.history.accepted.swap(Some(Arc::new(credentials.clone())));
        if before.as_deref().unwrap_or(&self.credentials) != credentials {
            info!(setting = self.setting(), "logged in to redis again, since the file has changed");
        }
    }

    /// Records that a login with the content of the files has failed.
    pub(super) fn mark_failed(&self, credentials: &Credentials, reason: &StoreError) {
        let before = self.history.failed.swap(Some(Arc::new(credentials.clone())));
        if before.as_deref() != Some(credentials) {
            warn!(setting = self.setting(), %reason, "the new login for redis fails; the last login stays in use");
        }
    }

    fn read_files(&self) -> Result<Credentials, LoginError> {
        let mut credentials = self.credentials.clone();
        if let Some((path, servers)) = &self.url_file {
            let mut url = read_url(path)?;
            credentials = mem::take(&mut url.login.credentials);
            // Never send one server's password to another. A partially written URL can also name a different server.
            if url != **servers {
                return Err(LoginError::ServersChanged(path.clone()));
            }
        }
        if let Some(PasswordFile { path, may_have_user, .. }) = &self.password_file {
            let text =
                read_text(path).map_err(|error| LoginError::PasswordFile(path.clone(), error))?;
            if *may_have_user {
                return Ok(Credentials::split(&text));
            }
            credentials.password = Some(text);
        }
        Ok(credentials)
    }
}

/// Reads a URL from a file. The error does not repeat the URL.
fn read_url(file: &Path) -> Result<RedisUrl, LoginError> {
    read_text(file)
        .and_then(|url| Ok(RedisUrl::parse(&url)?))
        .map_err(|error| LoginError::UrlFile(file.into(), error))
}

/// Reads a file and trims surrounding whitespace.
fn read_text(file: &Path) -> Result<String, LoginFileError> {
    match tidegate_text::read(file, MAX_FILE_BYTES).map_err(LoginFileError::Read)?.trim_ascii() {
        "" => Err(LoginFileError::Empty),
        text => Ok(text.into()),
    }
}

/// Compares the startup credentials, regardless of their source.
impl PartialEq for RedisLogin {
    fn eq(&self, other: &Self) -> bool {
        (&self.credentials, self.database, self.has_tls)
            == (&other.credentials, other.database, other.has_tls)
    }
}

impl Eq for RedisLogin {}

impl fmt::Debug for RedisLogin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisLogin")
            .field("database", &self.database)
            .field("has_tls", &self.has_tls)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[tokio::test]
    async fn a_url_file_gives_a_new_password_only_for_the_same_server() {
        let home = tempfile::tempdir().unwrap();
        let file = home.path().join("url");
        fs::write(&file, "redis://:first@a:6379/1").unwrap();
        let url = RedisUrl::read(&file).unwrap();
        for (text, expected) in [
            ("redis://:second@a:6379/1\n", "second"),
            ("redis://:other@b:6379/1", "first"),
            ("redis://:other@a:6379/2", "first"),
            ("redis://:other@a:63", "first"),
            ("redis://:oth", "first"),
            ("", "first"),
        ] {
            fs::write(&file, text).unwrap();
            assert_eq!(url.login.current().await.password.as_deref(), Some(expected), "{text}");
        }
    }
}
