//! Finds out what each column of an imported CSV file holds.

use anyhow::{Context as _, bail};

use crate::cli::export_csv::{EXPORT_COLUMNS, LABEL_PREFIX, PART_COLUMNS};

/// The [`EXPORT_COLUMNS`] that an export of 0.4 lacks.
const ADDED_IN_0_5: [&str; 2] = ["credit", "credits"];
/// The one that an export of 0.5 or 0.6 lacks.
const ADDED_IN_0_7: [&str; 2] = ["incomplete", "overage"];

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Column {
    Attribute(String),
    Used,
    Region(String),
    /// One of [`EXPORT_COLUMNS`].
    Export(&'static str),
}

pub(super) struct Header {
    pub(super) columns: Vec<Column>,
    pub(super) is_export: bool,
}

impl Header {
    pub(super) fn new(names: &[String]) -> anyhow::Result<Self> {
        let lower: Vec<_> = names.iter().map(|name| name.to_ascii_lowercase()).collect();
        let used = lower.iter().rposition(|name| name == "used").context(
            "expected a header with attribute names and `used`, such as `customer,used`",
        )?;
        let is_export = lower.iter().any(|name| name == "window_start");

        if is_export && lower[used..].iter().any(|name| name == PART_COLUMNS[0]) {
            bail!("its rows are only parts of callers' usage: export again without --by");
        }

        // Before 0.6, an export's labels had no prefix, and could have any name. They precede `used`.
        let after = lower[used + 1..].iter().skip_while(|name| name.starts_with("used_"));
        let of_0_5 = EXPORT_COLUMNS.iter().filter(|name| !ADDED_IN_0_7.contains(name));
        let of_0_4 = of_0_5.clone().filter(|name| !ADDED_IN_0_5.contains(name));
        let is_as_exported =
            after.clone().eq(&EXPORT_COLUMNS) || after.clone().eq(of_0_5) || after.eq(of_0_4);
        let is_label = |at: usize| {
            is_export && at < used && (is_as_exported || lower[used..].contains(&lower[at]))
        };

        let mut columns = Vec::new();
        for (at, (name, lower)) in names.iter().zip(&lower).enumerate() {
            let exported = EXPORT_COLUMNS.into_iter().find(|known| is_export && known == lower);
            let column = match (exported, lower.starts_with("used_")) {
                _ if lower.starts_with(LABEL_PREFIX) => {
                    Column::Attribute(name[LABEL_PREFIX.len()..].into())
                }
                _ if is_label(at) => Column::Attribute(name.clone()),
                _ if lower == "used" => Column::Used,
                (Some(known), _) => Column::Export(known),
                (None, true) => Column::Region(name["used_".len()..].into()),
                (None, false) => Column::Attribute(name.clone()),
            };
            if columns.contains(&column) && !name.is_empty() {
                bail!("column `{name}` appears twice");
            }
            columns.push(column);
        }
        Ok(Self { columns, is_export })
    }
}

#[cfg(test)]
mod tests {
    use super::{Column::*, *};

    fn columns(header: &str) -> anyhow::Result<Vec<Column>> {
        Ok(Header::new(&header.split(',').map(String::from).collect::<Vec<_>>())?.columns)
    }

    #[test]
    fn finds_columns_in_any_order_and_case() {
        assert_eq!(
            columns("Credits,USED_eu,label.id,ID,Window_Start,Org,Used").unwrap(),
            [
                Export("credits"),
                Region("eu".into()),
                Attribute("id".into()),
                Export("id"),
                Export("window_start"),
                Attribute("Org".into()),
                Used
            ]
        );
    }

    #[test]
    fn labels_of_older_exports_may_have_any_name() {
        let of_0_5 = EXPORT_COLUMNS.join(",").replace(",incomplete,overage", "");
        for rest in [of_0_5.replace("credit,credits,", ""), of_0_5] {
            let labels = ["credit", "used_by", "incomplete"];
            let found = columns(&format!("{},used,used_eu,{rest}", labels.join(","))).unwrap();
            assert_eq!(found[..3], labels.map(|name| Attribute(name.into())));
            assert_eq!(found[3], Used);
        }
        assert_eq!(
            columns("id,used,id,window_start").unwrap()[..3],
            [Attribute("id".into()), Used, Export("id")]
        );
        assert!(columns("id,id,window_start,used").is_err(), "either could be the label");
    }
}
