//! The commands and examples in the Rust guide.

use std::{fs, path::Path, process::Command};

#[path = "guide_example.rs"]
mod example;

const GUIDE: &str = include_str!("../../../crates/client/README.md");

fn block(language: &str, containing: &str) -> &'static str {
    let mut blocks = GUIDE.split("```").filter_map(|block| block.split_once('\n'));
    let found = blocks.find(|(info, code)| info.starts_with(language) && code.contains(containing));
    found.expect("the guide has such a block").1
}

fn run(directory: &Path, target: &Path, script: &str) {
    let mut shell = Command::new("sh");
    shell.args(["-ec", script]).current_dir(directory).env("CARGO_TARGET_DIR", target);
    let output = shell.output().expect("a shell");
    assert!(output.status.success(), "{script}\n{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn the_guide_shows_the_test_that_runs() {
    let (_, code) = include_str!("guide_example.rs").split_once("\n\n").unwrap();
    assert_eq!(block("rust", "#[tokio::test]"), code);
}

#[test]
#[ignore = "it needs the registry, and compiles for minutes"]
fn the_client_installs_outside_the_checkout() {
    let checkout = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let home = tempfile::tempdir().unwrap();
    let (home, target) = (home.path(), home.path().join("target"));
    let package =
        "cargo package --locked --no-verify --allow-dirty -p tidegate-lease -p tidegate-client";
    run(checkout, &target, package);
    let unpack = "for name in lease client; do mkdir -p tidegate/crates/$name
        tar -xzf target/package/tidegate-$name-*.crate -C tidegate/crates/$name --strip-components 1; done";
    run(home, &target, unpack);

    // The packages stand in for the checkout. The client's package looks for the other one in the registry.
    let patch = r#"mkdir .cargo
        echo 'patch.crates-io.tidegate-lease.path = "../tidegate/crates/lease"' > .cargo/config.toml"#;
    let from_package = format!("{patch}\n{}", block("sh", "tidegate-client --path"));
    let from_git = format!(
        "REPOSITORY='file://{}'\n{}",
        checkout.display(),
        block("sh", "tidegate-client --git")
    );
    for (name, install) in [("from-package", from_package), ("from-git", from_git)] {
        run(home, &target, &format!("cargo new --vcs none {name}"));
        let project = home.join(name);
        run(&project, &target, &install);
        run(&project, &target, block("sh", "cargo add axum"));
        run(&project, &target, "cargo add opentelemetry; cargo add --dev tower --features util");
        let [main, test, span] =
            ["async fn main", "#[tokio::test]", "opentelemetry"].map(|it| block("rust", it));
        let code = format!("{main}\nmod span {{ {span} }}\n#[cfg(test)] mod tests {{ {test} }}");
        fs::write(project.join("src/main.rs"), code).unwrap();
        run(&project, &target, "cargo check --all-targets");
    }
}
