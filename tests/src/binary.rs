//! The real `tidegate` executable, built if necessary.

use std::{
    env,
    ffi::OsStr,
    fs,
    path::{Path, PathBuf},
    process::{Command, Output},
    sync::OnceLock,
};

static PATH: OnceLock<PathBuf> = OnceLock::new();

/// Overrides the executable for all nodes that this process starts.
///
/// # Panics
///
/// If an executable has already been selected.
pub fn choose(path: PathBuf) {
    PATH.set(path).expect("it is chosen before the first use");
}

/// Returns the path of the executable for the current build profile. The first call builds it if it is missing or
/// stale. Set `TIDEGATE` to an absolute path to use a different build.
///
/// # Panics
///
/// If the build fails.
pub fn tidegate() -> &'static Path {
    PATH.get_or_init(|| {
        if let Some(path) = env::var_os("TIDEGATE") {
            return path.into();
        }

        // target/<profile>/build/…/<this test>, or target/<profile>/examples/<this example>
        let this = env::current_exe().expect("the system reports the executable");
        let directory = this
            .ancestors()
            .find(|directory| {
                directory.file_name().is_some_and(|name| name == "build" || name == "examples")
            })
            .and_then(Path::parent)
            .expect("cargo puts them there");
        let executable = directory.join(format!("tidegate{}", env::consts::EXE_SUFFIX));
        if !is_current(&executable) {
            build(directory);
        }
        executable
    })
}

/// Runs `tidegate` with these arguments until it ends.
///
/// # Panics
///
/// If it cannot be started.
pub fn run<S: AsRef<OsStr>>(arguments: impl IntoIterator<Item = S>) -> Output {
    Command::new(tidegate()).args(arguments).output().expect("the executable starts")
}

/// Whether the executable is as new as all of its sources in cargo's dependency file.
fn is_current(executable: &Path) -> bool {
    let age = |path: &Path| fs::metadata(path).and_then(|file| file.modified());
    let (Ok(made), Ok(sources)) =
        (age(executable), fs::read_to_string(executable.with_extension("d")))
    else {
        return false;
    };
    // `executable: source source …`
    let mut sources = sources.split_whitespace().skip(1);
    sources.all(|source| age(Path::new(source)).is_ok_and(|changed| changed <= made))
}

fn build(directory: &Path) {
    let profile = match directory.file_name().and_then(OsStr::to_str) {
        Some("debug") | None => "dev",
        Some(profile) => profile,
    };
    let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let built = Command::new(cargo)
        .args(["build", "--bin", "tidegate", "--profile", profile])
        .args(cfg!(feature = "jemalloc").then_some("--features=jemalloc"))
        // From the workspace root, Cargo selects the same features as for the tests, and reuses their build.
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
        .output()
        .expect("cargo starts");
    assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
}
