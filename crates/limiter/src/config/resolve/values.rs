//! Single values: addresses, durations, paths.

use std::{fmt, net::SocketAddr, ops::RangeInclusive, path::PathBuf, time::Duration};

use tidegate_core::time::Micros;
use tidegate_system::clock::duration;
use toml::Spanned;

use super::Resolver;
use crate::config::raw::SpannedText;

impl Resolver<'_> {
    /// The parsed value; an error is recorded as a problem.
    pub fn taken<T, E: fmt::Display>(
        &mut self,
        field: &str,
        text: &Spanned<impl Sized>,
        read: Result<T, E>,
    ) -> Option<T> {
        read.map_or_else(|error| self.reject(field, text, error), Some)
    }

    /// An address to listen on.
    pub fn address(&mut self, field: &str, text: &SpannedText) -> Option<SocketAddr> {
        const WANTED: &str =
            "must be an IP address and a port, such as \"127.0.0.1:8080\" or \"[::1]:8080\"";
        self.taken(field, text, text.get_ref().parse().map_err(|_| WANTED))
    }

    /// A duration within a range.
    pub fn span(
        &mut self,
        field: &str,
        text: Option<&SpannedText>,
        default: Micros,
        range: RangeInclusive<Micros>,
    ) -> Option<Duration> {
        let Some(text) = text else { return Some(duration(default)) };
        let span = self.taken(field, text, text.get_ref().parse())?;
        if !range.contains(&span) {
            let [min, max] = [*range.start(), *range.end()].map(as_setting);
            let message = format_args!("{:?} is not within {min} to {max}", text.get_ref());
            return self.reject(field, text, message);
        }
        Some(duration(span))
    }

    /// A whole number within a range.
    pub fn number<T: TryFrom<u64> + fmt::Display + PartialOrd + Copy>(
        &mut self,
        field: &str,
        written: Option<&Spanned<u64>>,
        default: T,
        range: RangeInclusive<T>,
    ) -> Option<T> {
        let Some(written) = written else { return Some(default) };
        let number = *written.get_ref();
        let taken = T::try_from(number).ok().filter(|number| range.contains(number));
        taken.or_else(|| {
            let (min, max) = (range.start(), range.end());
            let message = format_args!("{number} is not within {min} to {max}");
            self.reject(field, written, message)
        })
    }

    /// Parses a keyword from `choices`.
    pub fn word<T: Copy>(
        &mut self,
        field: &str,
        text: &SpannedText,
        choices: &[(&str, T)],
    ) -> Option<T> {
        if let Some((_, meaning)) = choices.iter().find(|(word, _)| word == text.get_ref()) {
            return Some(*meaning);
        }
        let words: Vec<_> = choices.iter().map(|(word, _)| format!("\"{word}\"")).collect();
        self.reject(field, text, format_args!("must be {}", words.join(" or ")))
    }

    /// Resolves a file path.
    pub fn path(&mut self, field: &str, text: &SpannedText) -> Option<PathBuf> {
        if text.get_ref().is_empty() {
            return self.reject(field, text, "is empty: write the path of a file");
        }
        Some(self.directory.join(text.get_ref()))
    }
}

/// Formats a duration in the largest unit that divides it evenly.
fn as_setting(time: Micros) -> String {
    const UNITS: [(u64, &str); 3] = [(3_600_000, "h"), (60_000, "m"), (1_000, "s")];
    let millis = time.as_millis();
    match UNITS.iter().find(|(unit, _)| millis.is_multiple_of(*unit) && millis > 0) {
        Some((unit, name)) => format!("{}{name}", millis / unit),
        None => format!("{millis}ms"),
    }
}
