//! The window of a limit: a length, or a unit of the calendar and a time zone.

use alloc::{boxed::Box, format};

use super::super::{
    error::QuotedText,
    fields::{Field, Fields},
    suggest::{any_of, nearest, similar},
};
use crate::time::{CalendarUnit, DATA_VERSION, Micros, Window, Zone};

/// A length, or a unit of the calendar in a time zone, by default in UTC.
pub(super) fn of(fields: &Fields<'_>) -> Option<Window> {
    let zone = fields.get("time_zone");
    let field = fields.require("window", "window = \"1h\"")?;
    let text = field.text()?;
    if let Some(unit) = CalendarUnit::of(text) {
        let zone = zone.as_ref().map_or_else(|| Zone::named("UTC"), time_zone)?;
        return Some(Window::calendar(unit, zone));
    }
    if let Some(field) = &zone {
        field.refuse_key::<()>(
            "is for windows of \"day\", \"week\", \"month\" and \"year\": leave it out of a window with a fixed length",
        );
    }
    let shown = QuotedText(text);
    let length = field.accept(text.parse::<Micros>().map_err(|error| {
        let near = nearest(text, &CalendarUnit::ALL.map(CalendarUnit::as_str));
        let meant = near.map(|word| format!(", or did you mean \"{word}\"?"));
        format!("{shown} is {error}{}", meant.unwrap_or_default())
    }))?;
    Window::new(length)
        .or_else(|| field.refuse(format!("{shown} is not within \"1ms\" to \"400d\"")))
}

/// A limit's window, anchored if the limit has an `anchor`, and the name of that attribute.
pub(super) fn with_anchor(
    fields: &Fields<'_>,
    window: Option<Window>,
) -> (Option<Window>, Option<Box<str>>) {
    let Some(field) = fields.get("anchor") else { return (window, None) };
    let anchored = || {
        let name = super::attribute_name(&field, field.text()?)?;
        let Some(window) = window?.anchored() else {
            return field.refuse_key(
                "is for windows of \"month\" and \"year\": leave it out, or write window = \"month\"",
            );
        };
        Some((window, name))
    };
    anchored().unzip()
}

/// A zone of the database that is compiled in.
fn time_zone(field: &Field<'_>) -> Option<Zone> {
    let name = field.text()?;
    Zone::named(name).or_else(|| {
        let meant = match &*similar(name, Zone::names()) {
            [] => "names are such as \"Europe/Zurich\" or \"UTC\"".into(),
            similar => format!("did you mean {}?", any_of(similar)),
        };
        field.refuse(format_args!(
            "{} is no time zone of the IANA database, release {DATA_VERSION}: {meant}",
            QuotedText(name)
        ))
    })
}
