//! Validates the window of a limit: a length, or a calendar unit with a time zone and an anchor.

use alloc::format;

use tidegate_model::time::{CalendarUnit, DATA_VERSION, Window, Zone};

use super::{
    Text,
    diagnostics::{Errors, Invalid, invalid},
    tables::LimitTable,
    values,
};
use crate::{
    error::QuotedText,
    suggest::{any_of, nearest, similar},
};

impl LimitTable {
    pub(super) fn window(&self, errors: &mut Errors) -> Option<Window> {
        let window = if let Some(unit) = CalendarUnit::of(self.window.get_ref()) {
            Window::calendar(unit, errors.check(time_zone(self.time_zone.as_ref()))?)
        } else {
            if let Some(zone) = &self.time_zone {
                let message = "only applies to windows of \"day\", \"week\", \"month\" and \"year\": leave it out of a window with a fixed length";
                errors.push(invalid(zone, message));
            }
            errors.check(fixed_length(&self.window))?
        };

        let Some(anchor) = &self.anchor else { return Some(window) };
        let message = "only applies to windows of \"month\" and \"year\": leave it out, or write window = \"month\"";
        errors.check(window.anchored().ok_or_else(|| invalid(anchor, message)))
    }
}

fn fixed_length(text: &Text) -> Result<Window, Invalid> {
    let length = values::duration(text).map_err(|mut error| {
        if let Some(unit) = nearest(text.get_ref(), &CalendarUnit::ALL.map(CalendarUnit::as_str)) {
            error.message = format!("{}, or did you mean \"{unit}\"?", error.message);
        }
        error
    })?;
    Window::new(length)
        .ok_or_else(|| invalid(text, format!("\"{text}\" is not within \"1ms\" to \"400d\"")))
}

fn time_zone(text: Option<&Text>) -> Result<Zone, Invalid> {
    let Some(text) = text else { return Ok(Zone::named("UTC").expect("UTC is compiled in")) };
    let name = text.get_ref();
    Zone::named(name).ok_or_else(|| {
        let hint = match &*similar(name, Zone::names()) {
            [] => "expected a name such as \"Europe/Zurich\" or \"UTC\"".into(),
            similar => format!("did you mean {}?", any_of(similar)),
        };
        let name = QuotedText(name);
        let message = format!(
            "{name} is not a time zone in the IANA database, release {DATA_VERSION}: {hint}"
        );
        invalid(text, message)
    })
}
