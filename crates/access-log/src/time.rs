//! Timestamps, and logs whose clock has only whole seconds.

use jiff::{Timestamp, civil::DateTime, tz::Offset};

use crate::LogError;

const SECOND: u64 = 1_000_000;

/// Parses an RFC 3339, nginx, HAProxy or Unix timestamp into microseconds since the Unix epoch.
///
/// The unit of a Unix timestamp (seconds, milliseconds, microseconds or nanoseconds) is inferred from its magnitude.
/// HAProxy's has no offset, and counts as UTC.
pub(crate) fn unix_micros(text: &str) -> Result<u64, LogError> {
    let micros = match text.parse::<f64>() {
        Ok(number) if number < 1e11 => Some(number * 1e6),
        Ok(number) if number < 1e14 => Some(number * 1e3),
        Ok(number) if number < 1e17 => Some(number),
        Ok(number) if number < 1e19 => Some(number / 1e3),
        Ok(_) => None,
        Err(_) if text.contains('/') => Timestamp::strptime("%d/%b/%Y:%H:%M:%S %z", text)
            .or_else(|_| {
                Offset::UTC.to_timestamp(DateTime::strptime("%d/%b/%Y:%H:%M:%S%.f", text)?)
            })
            .ok()
            .map(|time| time.as_microsecond() as f64),
        Err(_) => text.parse().ok().map(|time: Timestamp| time.as_microsecond() as f64),
    };
    let micros = micros.filter(|micros| *micros >= 0.0).ok_or(LogError::InvalidTime)?;
    Ok(micros.round() as u64)
}

/// Whether a log with these times has a clock of whole seconds.
pub fn has_whole_seconds(mut times: impl Iterator<Item = u64>) -> bool {
    times.all(|at| at % SECOND == 0)
}

/// Spaces each sender's requests evenly within their second. The requests must be sorted by time, and need sorting
/// again afterwards.
///
/// `sender` also sets a sender's phase, as a fraction of `u64::MAX`. With hashes, senders do not all begin at one instant.
pub fn spread_over_seconds<T>(
    requests: &mut [T],
    time: impl Fn(&mut T) -> &mut u64,
    mut sender: impl FnMut(&T) -> u64,
) {
    let mut senders = Vec::new();
    let mut rest = requests;
    while let Some(at) = rest.first_mut().map(|first| *time(first)) {
        let length = rest.iter_mut().position(|it| *time(it) != at).unwrap_or(rest.len());
        let second;
        (second, rest) = rest.split_at_mut(length);

        senders.clear();
        senders.extend(second.iter().map(&mut sender).zip(0..));
        senders.sort_unstable();
        for own in senders.chunk_by(|a: &(u64, usize), b| a.0 == b.0) {
            for (n, (sender, index)) in (0..).zip(own) {
                let phase = sender / (u64::MAX / SECOND + 1);
                *time(&mut second[*index]) += (n * SECOND + phase) / own.len() as u64;
            }
        }
    }
}
