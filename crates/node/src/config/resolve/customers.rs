//! `[customers]`: the customer directory.

use tidegate_customers::KeySettings;
use tidegate_limiter::{bounds::name_error, config::Resolver};

use crate::config::{CustomerSource, CustomersConfig, raw::CustomersTable};

const SOURCE: &str = "customers.source";

pub(super) fn read_customers(
    resolver: &mut Resolver<'_>,
    table: &CustomersTable,
) -> Option<CustomersConfig> {
    let by = resolver.text("customers.by", &table.by);
    let by = match name_error(by.get_ref()) {
        Some(error) => resolver.reject("customers.by", &by, error),
        None => Some(by.into_inner()),
    };
    let is_hashed = resolver.is_choice("customers.hash", &table.hash, "sha256");
    let allows_unknown_keys =
        resolver.is_choice("customers.unknown_keys", &table.unknown_keys, "allow");
    let source = match table.source.get_ref().split_once(':') {
        Some(("file", path)) if !path.is_empty() => read_file(resolver, table, path),
        #[cfg(feature = "postgres")]
        Some(("postgres" | "postgresql", _)) => read_database(resolver, table),
        #[cfg(not(feature = "postgres"))]
        Some(("postgres" | "postgresql", _)) => {
            resolver.reject(SOURCE, &table.source, crate::needs_feature("postgres"))
        }
        _ => resolver.reject(
            SOURCE,
            &table.source,
            "must be \"file:customers.csv\" or \"postgres://user@host/database\"",
        ),
    };
    Some(CustomersConfig {
        source: source?,
        keys: KeySettings {
            by: by?,
            is_hashed: is_hashed?,
            allows_unknown_keys: allows_unknown_keys?,
        },
    })
}

fn read_file(
    resolver: &mut Resolver<'_>,
    table: &CustomersTable,
    path: &str,
) -> Option<CustomerSource> {
    let CustomersTable { query, changes, ca, cert, key, tls_name, password_file, .. } = table;
    let of_database = [
        ("query", query),
        ("changes", changes),
        ("ca", ca),
        ("cert", cert),
        ("key", key),
        ("tls_name", tls_name),
        ("password_file", password_file),
    ];
    if let Some((name, text)) =
        of_database.into_iter().find_map(|(name, text)| Some((name, text.as_ref()?)))
    {
        return resolver.reject(
            &format!("customers.{name}"),
            text,
            "applies only to PostgreSQL: remove it",
        );
    }
    Some(CustomerSource::File(resolver.directory.join(path)))
}

#[cfg(feature = "postgres")]
fn read_database(resolver: &mut Resolver<'_>, table: &CustomersTable) -> Option<CustomerSource> {
    use crate::config::{CustomerQueries, PostgresServer, policies::SourceUrlError};

    let names = ["customers.ca", "customers.cert", "customers.key"];
    let tls =
        super::policies::read_source_tls(resolver, names, [&table.ca, &table.cert, &table.key])?;
    let options = super::policies::read_postgres_options(
        resolver,
        "customers",
        tls,
        table.tls_name.as_ref(),
        table.password_file.as_ref(),
    )?;
    let server = match PostgresServer::parse(table.source.get_ref(), options) {
        Err(SourceUrlError::Malformed) => {
            resolver.reject(SOURCE, &table.source, "must name a host")
        }
        parsed => resolver.taken(SOURCE, &table.source, parsed),
    }?;

    let Some(all) = &table.query else {
        return resolver.missing(
            "customers.query",
            table.source.span(),
            "PostgreSQL needs a SELECT for the rows",
        );
    };
    if let Some(text) = table.changes.as_ref().filter(|text| !text.get_ref().contains("$1")) {
        let message =
            "must select the rows that have changed since $1, as with WHERE updated_at > $1";
        return resolver.reject("customers.changes", text, message);
    }
    let changes = table.changes.as_ref().map(|text| text.get_ref().clone());
    Some(CustomerSource::Postgres(
        CustomerQueries { server, all: all.get_ref().clone(), changes }.into(),
    ))
}
