//! The files for `/etc/nginx` on a region's gateways.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use toml::{Table, Value};

use super::{
    NGINX_DIRECTORY,
    addresses::Address,
    folder::{Files, Folder},
    tables, warn,
};

pub(super) const UPSTREAM_FILE: &str = "conf.d/tidegate.conf";
/// The file that sites included in 0.6 and earlier.
const INLINE_FILE: &str = "tidegate-server.conf";
pub(super) const TOKEN_FILE: &str = "tidegate-token.conf";
const RECEIPTS_FILE: &str = "tidegate-receipts.conf";
const FAILURE_FILE: &str = "tidegate-failure.conf";
pub(super) const FAIL_CLOSED: &str = "set $tidegate_on_failure closed;";
/// The files that are the same everywhere, unless the folder has its own.
const STATIC_FILES: [(&str, &str); 5] = [
    ("tidegate-front.conf", include_str!("../../../../deploy/gateways/tidegate-front.conf")),
    ("tidegate-site.conf", include_str!("../../../../deploy/gateways/tidegate-site.conf")),
    (
        "conf.d/tidegate-front-http.conf",
        include_str!("../../../../deploy/gateways/tidegate-front-http.conf"),
    ),
    ("conf.d/tidegate-http.conf", include_str!("../../../../deploy/gateways/tidegate-http.conf")),
    ("tidegate-log.conf", include_str!("../../../../deploy/gateways/tidegate-log.conf")),
];

/// `node` and `node_files` are what the region's nodes get.
pub(super) fn files(
    region: &str,
    nodes: &[Address],
    node: &Table,
    node_files: &Files,
    fails_closed: bool,
    folder: &Folder,
) -> Result<Files> {
    let mut files = Files::new();
    for (name, text) in STATIC_FILES {
        files.insert(name.into(), text.into());
        files.extend(folder.source(region, name.as_ref())?);
    }
    files.extend(inline_file(region, fails_closed, folder)?);
    // The playbook deletes nothing from a gateway, so this file must exist either way.
    let failure =
        if fails_closed { FAIL_CLOSED } else { "# Requests pass while no node responds." };
    files.insert(FAILURE_FILE.into(), format!("{failure}\n").into());

    files.extend(
        port(node, "listen.http")
            .map(|port| (RECEIPTS_FILE.into(), receipt_logs(nodes, port).into())),
    );

    let own = folder.source(region, UPSTREAM_FILE.as_ref())?;
    if let Some(text) = own.values().next().map(|bytes| tidegate_text::decode(bytes)) {
        let text =
            text.with_context(|| format!("cannot read your own {UPSTREAM_FILE} for {region}"))?;
        for node in nodes.iter().filter(|node| !text.contains(&format!(" {}:", node.host))) {
            warn(format_args!(
                "your own {UPSTREAM_FILE} for {region} lacks the node {}: add it",
                node.host
            ));
        }
        files.extend(own.clone());
    } else {
        let port = port(node, "listen.http");
        ensure!(
            port.is_some(),
            "nginx needs a TCP port in `listen.http`, or your own {}",
            folder.show(UPSTREAM_FILE)
        );
        files.extend(port.map(|port| (UPSTREAM_FILE.into(), upstream(nodes, port).into())));
    }

    let name = tables::get(node, "listen.check_token_file").and_then(Value::as_str);
    let name =
        name.filter(|name| node_files.contains_key(Path::new(name))).unwrap_or("check-token");
    let tokens = tidegate_text::decode(&node_files[Path::new(name)])
        .with_context(|| format!("cannot read {}", folder.show(name)))?;
    let token = tokens.split_whitespace().next().unwrap_or_default();
    ensure!(
        !token.contains(['"', '$', '\\']),
        "nginx would misread a `\"`, `$` or `\\` in the first line of {}: write a token with: openssl rand -hex 32",
        folder.show(name)
    );
    files.insert(
        TOKEN_FILE.into(),
        format!("proxy_set_header Tidegate-Check-Token \"{token}\";\n").into(),
    );
    Ok(files)
}

/// The region's copy of [`INLINE_FILE`], if it has one. Its sites may still include it, so it stays until it is deleted.
fn inline_file(region: &str, fails_closed: bool, folder: &Folder) -> Result<Files> {
    let directory = Path::new(NGINX_DIRECTORY).join(region);
    let mut files = folder.tree(&directory, INLINE_FILE.as_ref())?;
    files.extend(folder.source(region, INLINE_FILE.as_ref())?);
    if !files.is_empty() {
        warn(format_args!(
            "a site that includes {INLINE_FILE} can lose its own authentication and headers. Check now that a stranger \
             is refused wherever it relies on `auth_request` or `satisfy any`, and that its responses still have the \
             `http` block's headers. Then move it behind tidegate-front.conf, as docs/recipes/gateways/nginx.md shows, \
             and delete {} and any copy that you edit",
            folder.show(directory.join(INLINE_FILE))
        ));
    }
    let passes = |bytes: &Vec<u8>| String::from_utf8_lossy(bytes).contains("= @pass;");
    if fails_closed && files.values().any(passes) {
        warn(format_args!(
            "in {region}, a site that includes {INLINE_FILE} ignores `on_node_failure`, and serves requests unbilled \
             while no node responds. Until you move it, replace `= @pass;` with `= @forbid;` in that file"
        ));
    }
    Ok(files)
}

/// The port of a listener, if it has one.
pub(super) fn port(node: &Table, setting: &str) -> Option<u16> {
    tables::get(node, setting)?.as_str()?.rsplit(':').next()?.parse().ok()
}

/// A receipt refunds once, so sending it to two nodes only guards against losing it.
fn receipt_logs(nodes: &[Address], port: u16) -> String {
    let line = |Address { host, .. }: &Address| {
        format!("access_log syslog:server={host}:{port} tidegate_receipt if=$tidegate_is_free;\n")
    };
    let logs: String = nodes.iter().take(2).map(line).collect();
    format!("# Refunds requests with a free status, over UDP.\n{logs}")
}

pub(super) fn upstream(nodes: &[Address], port: u16) -> String {
    let entry = |Address { host, .. }: &Address| {
        format!("    server {host}:{port};\n    server {host}:{port} backup max_fails=0;\n")
    };
    let servers: String = nodes.iter().map(entry).collect();
    format!(
        "# Each node is also a backup, so that limits stay enforced while nginx is skipping all of them.\n\
         upstream tidegate {{\n    zone tidegate 64k;\n    least_conn;\n{servers}    keepalive 32;\n}}\n"
    )
}
