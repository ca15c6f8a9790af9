//! Rewrites PostgreSQL's booleans and numbers as people write them in policies: `true` for `t`, and `5` for `5.00`.

use std::borrow::Cow;

use crate::policies::{SourceError, source::PostgresConnection};

/// The kind of a column's values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ColumnType {
    Boolean,
    Decimal,
    Float,
    Other,
}

impl ColumnType {
    /// Finds the types of a query's columns without running it. The results of simple queries do not state them.
    pub(super) async fn of_query(
        connection: &PostgresConnection,
        query: &str,
    ) -> Result<Vec<Self>, SourceError> {
        let query = query.trim_end().trim_end_matches(';');
        let nulls = |select: &str, aliases: &str| {
            format!(
                "SET TRANSACTION READ ONLY; SELECT {select} FROM (SELECT) one LEFT JOIN (\n{query}\n) rows {aliases} ON false"
            )
        };
        let width =
            connection.query(&nulls("rows.*", "")).await?.first().map_or(0, |row| row.len());

        // `coalesce` turns a domain into its base type.
        let aliases: Vec<_> = (0..width).map(|at| format!("c{at}")).collect();
        let types: Vec<_> =
            aliases.iter().map(|alias| format!("pg_typeof(coalesce({alias}, NULL))")).collect();
        let rows = connection
            .query(&nulls(&types.join(", "), &format!("({})", aliases.join(", "))))
            .await?;
        let type_at = |at: usize| match rows.first().and_then(|row| row.get(at)) {
            Some("boolean") => Self::Boolean,
            Some("numeric") => Self::Decimal,
            Some("real" | "double precision") => Self::Float,
            _ => Self::Other,
        };
        Ok((0..width).map(type_at).collect())
    }

    pub(super) fn plain(self, text: &str) -> Cow<'_, str> {
        match (self, text) {
            (Self::Boolean, "t") => "true".into(),
            (Self::Boolean, "f") => "false".into(),
            (Self::Decimal, _) if text.contains('.') => {
                text.trim_end_matches('0').trim_end_matches('.').into()
            }
            (Self::Float, _) => {
                text.parse::<f64>().map_or(text.into(), |number| number.to_string().into())
            }
            _ => text.into(),
        }
    }
}
