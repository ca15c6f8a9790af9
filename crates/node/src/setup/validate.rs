//! Checks a region's settings and files with the node's own code, on a temporary copy.

use std::{fs, os::unix::fs::PermissionsExt as _};

use anyhow::{Context as _, Result, bail};
use tidegate_node::{config::NodeConfig, server::check_files};
use tidegate_system::files::directory_of;
use toml::{Table, toml};

use super::{
    deployment::Deployment,
    folder::{Files, Folder},
    tables, warn,
};

pub(super) fn has_variable(text: &str) -> bool {
    text.replace("$${", "").contains("${")
}

pub(super) fn settings(
    deployment: &Deployment,
    region: &str,
    node: &Table,
    files: &Files,
    folder: &Folder,
) -> Result<()> {
    let is_helm = deployment.regions[region].helm;
    // The settings that only the nodes can judge. The playbook and the chart check them there.
    let mut remote = Vec::new();
    for (setting, text) in tables::strings(node) {
        let error = |message| deployment.error(region, &setting, message);
        if has_variable(text) && !is_helm {
            return Err(error(
                "the nodes' service has no environment variables: write the value itself, which stays private",
            ));
        } else if has_variable(text) {
            warn(error("the pods need this variable: set it in `extraEnv`, under [values]"));
        }
        let is_absolute = ["/", "file:/", "dir:/", "unix:"].iter().any(|it| text.starts_with(it));
        if has_variable(text)
            || setting == "state_dir"
            || (is_absolute && setting != "identity.trusted_proxies")
        {
            remote.push(setting);
        }
    }

    let private = fs::Permissions::from_mode(0o700);
    let copy = tempfile::Builder::new()
        .permissions(private)
        .tempdir()
        .context("cannot create a temporary directory")?;
    for (path, bytes) in files {
        let path = copy.path().join(path);
        let written =
            fs::create_dir_all(directory_of(&path)).and_then(|()| fs::write(&path, bytes));
        written.with_context(|| format!("cannot write {}", path.display()))?;
    }
    // A node would detect its own address, and get a state directory from systemd. Variables stay as text.
    let of_host = toml! {
        state_dir = "state"
        cluster.advertise = "127.0.0.1:1"
    };
    let node = tables::apply(of_host, node);
    let text = toml::to_string(&node)?.replace("$${", "${").replace("${", "$${");
    let lines = tables::lines(&text);

    let problems: Vec<_> = match NodeConfig::parse(&text, copy.path()) {
        Ok(config) if remote.is_empty() && !is_helm => {
            check_files(&config).into_iter().map(|it| (String::new(), it)).collect()
        }
        Ok(_) => Vec::new(),
        Err(error) => error
            .problems
            .into_iter()
            .map(|problem| {
                let at_line = lines
                    .iter()
                    .rfind(|(_, line)| Some(*line) == problem.line && problem.field.is_empty());
                (at_line.map_or(problem.field, |(name, _)| name.clone()), problem.message)
            })
            .collect(),
    };
    let problems = problems.iter().filter(|(setting, _)| !remote.contains(setting));
    let errors: Vec<_> = problems
        .map(|(setting, message)| deployment.error(region, setting, message).to_string())
        .collect();
    if !errors.is_empty() {
        bail!(
            errors
                .join("\n")
                .replace(&*copy.path().to_string_lossy(), &folder.root.to_string_lossy())
        );
    }
    Ok(())
}
