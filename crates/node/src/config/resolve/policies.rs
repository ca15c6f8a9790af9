//! The source of policies, and the canary.

use std::path::PathBuf;

use axum::http::uri::Authority;
use percent_encoding::percent_decode_str;
use tidegate_core::policy::parse_percent;
use tidegate_limiter::config::{LimiterConfig, Resolver, raw::SpannedText};
use tidegate_system::client_tls::ClientTls;
use toml::Spanned;

use crate::config::{
    CanaryConfig, EtcdAddress, EtcdLogin, PolicyConfig, SourceAddress,
    policies::SourceUrlError,
    raw::{CanaryTable, PoliciesSetting, PoliciesTable},
    state_dir::has_place,
};

pub(super) fn read_policies(
    resolver: &mut Resolver<'_>,
    written: &Spanned<PoliciesSetting>,
    limiter: Option<&LimiterConfig>,
) -> Option<PolicyConfig> {
    let table = match written.get_ref() {
        PoliciesSetting::File(path) if path.contains("://") || path.starts_with("dir:") => {
            return resolver.reject(
                "policies",
                written,
                "must be a file path: for other sources, set source = \"…\" under [policies]",
            );
        }
        PoliciesSetting::File(path) => {
            let path = Spanned::new(written.span(), path.clone());
            let path = resolver.path("policies", &path)?;
            let state_dir = limiter.and_then(|own| own.state_dir.path());
            return Some(PolicyConfig::of_file(path, state_dir));
        }
        PoliciesSetting::Table(table) => table,
    };
    let source = read_source(resolver, table);
    let cache = match &table.cache {
        Some(path) => resolver.path("policies.cache", path),
        None => limiter.map(|own| {
            let beside = resolver.directory.join(format!("{}.policies.json", own.id.node));
            // A mounted configuration is usually read-only.
            let in_state_dir = own.state_dir.path().map(|it| it.join(PolicyConfig::CACHE_FILE));
            in_state_dir.filter(|_| !has_place(&beside)).unwrap_or(beside)
        }),
    };
    let canary =
        table.canary.as_ref().map_or(Some(None), |canary| read_canary(resolver, canary).map(Some));
    Some(PolicyConfig { source: source?, cache: Some(cache?), canary: canary? })
}

fn read_source(resolver: &mut Resolver<'_>, table: &PoliciesTable) -> Option<SourceAddress> {
    let tls = read_source_tls(
        resolver,
        ["policies.ca", "policies.cert", "policies.key"],
        [&table.ca, &table.cert, &table.key],
    )?;
    let url = table.source.get_ref();
    let source = match url.split_once(':') {
        Some(("file", path)) if !path.is_empty() => {
            Ok(SourceAddress::File(resolver.directory.join(path)))
        }
        Some(("dir", path)) if !path.is_empty() => {
            Ok(SourceAddress::Folder(resolver.directory.join(path)))
        }
        Some(("etcd" | "etcds", _)) if !cfg!(feature = "etcd") => {
            Err(SourceUrlError::MissingFeature("etcd"))
        }
        Some(("etcd", rest)) => etcd(rest, None),
        Some(("etcds", rest)) => etcd(rest, Some(tls)),
        #[cfg(feature = "postgres")]
        Some(("postgres" | "postgresql", _)) => {
            let base =
                resolver.path("policies.base", &resolver.text("policies.base", &table.base))?;
            let options = read_postgres_options(
                resolver,
                "policies",
                tls,
                table.tls_name.as_ref(),
                table.password_file.as_ref(),
            )?;
            let address = crate::config::PostgresAddress::parse(url, base, options);
            address.map(|address| SourceAddress::Postgres(address.into()))
        }
        #[cfg(not(feature = "postgres"))]
        Some(("postgres" | "postgresql", _)) => Err(SourceUrlError::MissingFeature("postgres")),
        _ => Err(SourceUrlError::Malformed),
    };
    let source = resolver.taken("policies.source", &table.source, source)?;
    let has_tls = match &source {
        SourceAddress::Etcd(etcd) => etcd.tls.is_some(),
        #[cfg(feature = "postgres")]
        SourceAddress::Postgres(_) => return Some(source),
        _ => false,
    };
    let of_database = [
        ("base", &table.base),
        ("tls_name", &table.tls_name),
        ("password_file", &table.password_file),
    ];
    if let Some((name, text)) =
        of_database.into_iter().find_map(|(name, text)| Some((name, text.as_ref()?)))
    {
        return resolver.reject(
            &format!("policies.{name}"),
            text,
            "applies only to PostgreSQL: remove it",
        );
    }
    if !has_tls && (table.ca.is_some() || table.cert.is_some()) {
        let message = "has no TLS, but there are certificates: write etcds://, or sslmode=require";
        return resolver.reject("policies.source", &table.source, message);
    }
    Some(source)
}

fn read_optional_path(
    resolver: &mut Resolver<'_>,
    field: &str,
    text: Option<&SpannedText>,
) -> Option<Option<PathBuf>> {
    text.map_or(Some(None), |text| resolver.path(field, text).map(Some))
}

/// Reads the settings beside the URL of a database in `table`.
#[cfg(feature = "postgres")]
pub(super) fn read_postgres_options<'a>(
    resolver: &mut Resolver<'a>,
    table: &str,
    tls: ClientTls,
    tls_name: Option<&SpannedText>,
    password_file: Option<&SpannedText>,
) -> Option<crate::config::postgres::PostgresOptions<'a>> {
    Some(crate::config::postgres::PostgresOptions {
        tls,
        tls_name: tls_name.map(|text| text.get_ref().clone()),
        password_file: read_optional_path(
            resolver,
            &format!("{table}.password_file"),
            password_file,
        )?,
        directory: resolver.directory,
    })
}

/// Reads a source's CA, certificate and key, whose settings have these names.
pub(super) fn read_source_tls(
    resolver: &mut Resolver<'_>,
    variables @ [ca, cert, key]: [&'static str; 3],
    [ca_file, cert_file, key_file]: [&Option<SpannedText>; 3],
) -> Option<ClientTls> {
    let client = match (cert_file, key_file) {
        (Some(one), Some(other)) => Some((resolver.path(cert, one)?, resolver.path(key, other)?)),
        (Some(one), None) => return resolver.missing(key, one.span(), format!("{cert} needs it")),
        (None, Some(other)) => {
            return resolver.missing(cert, other.span(), format!("{key} needs it"));
        }
        (None, None) => None,
    };
    let ca = read_optional_path(resolver, ca, ca_file.as_ref())?;
    Some(ClientTls { ca, client, server_name: None, variables })
}

fn read_canary(resolver: &mut Resolver<'_>, table: &CanaryTable) -> Option<CanaryConfig> {
    let mut percent = |field, written| {
        let text = resolver.text(field, written);
        resolver.taken(field, &text, parse_percent(text.get_ref()))
    };
    let share = percent("policies.canary.share", &table.share);
    let increase = percent("policies.canary.max_denied_increase", &table.max_denied_increase);
    let step_duration = resolver.span("policies.canary.step_duration", &table.step_duration);
    let is_manual = resolver.is_choice("policies.canary.start", &table.start, "manual");
    Some(CanaryConfig {
        share: share?,
        step_duration: step_duration?,
        max_denied_increase: increase?,
        is_manual: is_manual?,
    })
}

/// Parses `//user:password@host:port,host:port/prefix/`. Errors never include the URL.
fn etcd(rest: &str, tls: Option<ClientTls>) -> Result<SourceAddress, SourceUrlError> {
    let rest = rest.strip_prefix("//").ok_or(SourceUrlError::Malformed)?;
    let (login, rest) =
        rest.rsplit_once('@').map_or((None, rest), |(login, rest)| (Some(login), rest));
    let login = login.map(|login| {
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let [user, password] =
            [user, password].map(|text| percent_decode_str(text).decode_utf8_lossy().into_owned());
        EtcdLogin { user, password }
    });
    let (servers, prefix) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    if !prefix.ends_with('/') {
        return Err(SourceUrlError::MissingPrefix);
    }
    let server =
        |text: &str| text.parse::<Authority>().ok().filter(|server| server.port().is_some());
    let servers = servers.split(',').map(server).collect::<Option<_>>();
    let servers = servers.ok_or(SourceUrlError::MissingPort)?;
    Ok(SourceAddress::Etcd(Box::new(EtcdAddress { servers, prefix: prefix.into(), login, tls })))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::config::NodeConfig;

    fn read(settings: &str) -> Result<String, String> {
        let config = NodeConfig::parse(&format!("[policies]\n{settings}"), Path::new("/etc"));
        let policies = config.map_err(|error| error.to_string())?.policies.expect("they are set");
        assert!(!format!("{policies:?}").contains("secret"));
        Ok(policies.source.to_string())
    }

    #[test]
    fn display_omits_passwords() {
        for (source, shown) in [
            ("file:p.toml", "/etc/p.toml"),
            ("dir:p.d", "dir:/etc/p.d"),
            ("etcds://ann:secret@a:1,[::1]:2/t/", "etcds://a:1,[::1]:2/t/"),
            (
                "postgres://ann:secret@db/shop",
                "/etc/policies.toml and postgres://db:5432/shop?table=rate_limits",
            ),
            (
                "postgresql://db/shop?table=a.b&sslmode=verify-full&password=secret",
                "/etc/policies.toml and postgres://db:5432/shop?table=a.b",
            ),
        ] {
            assert_eq!(read(&format!("source = '{source}'")).as_deref(), Ok(shown));
        }
    }

    #[test]
    fn errors_name_the_setting() {
        for (settings, expected) in [
            ("source = 'p.toml'", "2: field \"policies.source\": must be \"file:PATH\""),
            ("source = 'etcd://u:secret@a:1/t'", "must end with a prefix"),
            ("source = 'etcd://a/t/'", "must have a port"),
            ("source = 'postgres://u:secret@db/x?table=a;drop'", "must name a table"),
            ("source = 'postgres://u:p@secret@db/x'", "write %40"),
            ("source = 'postgres://u:secret@db/x?tabel=a'", "unknown option `tabel`"),
            ("source = 'postgres://db/x'\nca = 'ca.pem'", "has no TLS"),
            ("source = 'dir:a'\nbase = 'b'", "3: field \"policies.base\""),
            ("source = 'dir:a'\ncanary.share = '5'", "3: field \"policies.canary.share\""),
            ("source = 'dir:a'\ncanary.wach = '5s'", "unknown field `wach`"),
            ("cache = 'a'", "missing field `source`"),
        ] {
            let error = read(settings).unwrap_err();
            assert!(error.contains(expected) && !error.contains("secret"), "{error}");
        }
    }
}
