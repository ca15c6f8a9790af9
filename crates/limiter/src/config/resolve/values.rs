//! Single values: addresses, durations, paths.

use std::{fmt, net::SocketAddr, path::PathBuf, time::Duration};

use serde::de::DeserializeOwned;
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

    /// The text of a setting, or else its declared default.
    pub fn text(&self, field: &str, written: &Option<SpannedText>) -> SpannedText {
        written.clone().unwrap_or_else(|| Spanned::new(0..0, self.declared(field, "default")))
    }

    /// A switch, or else its declared default.
    pub fn flag(&self, field: &str, written: Option<bool>) -> bool {
        written.unwrap_or_else(|| self.declared(field, "default"))
    }

    /// A duration within its declared range.
    pub fn span(&mut self, field: &str, written: &Option<SpannedText>) -> Option<Duration> {
        let text = self.text(field, written);
        let span: Micros = self.taken(field, &text, text.get_ref().parse())?;

        let [min, max]: [String; 2] = self.declared(field, "range");
        let is_within = min.parse().is_ok_and(|min: Micros| min <= span)
            && max.parse().is_ok_and(|max: Micros| span <= max);
        if !is_within {
            return self.reject(
                field,
                &text,
                format_args!("{:?} is not within {min} to {max}", text.get_ref()),
            );
        }
        Some(duration(span))
    }

    /// A whole number within its declared range.
    pub fn number<T: TryFrom<i128>>(
        &mut self,
        field: &str,
        written: &Option<Spanned<impl Into<i128> + Copy>>,
    ) -> Option<T> {
        let written = written.as_ref().map_or_else(
            || Spanned::new(0..0, self.declared(field, "default")),
            |written| Spanned::new(written.span(), (*written.get_ref()).into()),
        );
        let number: i128 = *written.get_ref();

        let [min, max]: [i128; 2] = ["minimum", "maximum"].map(|end| self.declared(field, end));
        let taken = T::try_from(number).ok().filter(|_| (min..=max).contains(&number));
        taken.or_else(|| {
            self.reject(field, &written, format_args!("{number} is not within {min} to {max}"))
        })
    }

    /// Whether a setting has the `wanted` one of its declared choices.
    pub fn is_choice(
        &mut self,
        field: &str,
        written: &Option<SpannedText>,
        wanted: &str,
    ) -> Option<bool> {
        let words: Vec<Option<String>> = self.declared(field, "enum");
        let choices: Vec<_> =
            words.iter().flatten().map(|word| (word.as_str(), word == wanted)).collect();
        let is_default = self.declarations.get(field)["default"] == wanted;
        written.as_ref().map_or(Some(is_default), |text| self.word(field, text, &choices))
    }

    fn declared<T: DeserializeOwned>(&self, field: &str, keyword: &str) -> T {
        let value = T::deserialize(&self.declarations.get(field)[keyword]);
        value.unwrap_or_else(|error| panic!("the setting {field} declares no {keyword}: {error}"))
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
