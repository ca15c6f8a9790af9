//! The headers that tell a retry from a new check.

use tidegate_core::store::CheckId;
use tidegate_limiter::Attempt;
use tidegate_listener::{problem::HttpProblem, request::HeaderList};

/// Reads `Tidegate-Check-Id`. By itself, it changes nothing about a check, so it is safe even if a gateway forwards it
/// from a visitor. For the same reason, a malformed one is ignored.
pub(super) fn id_of(headers: &HeaderList<'_>) -> Option<CheckId> {
    let digits = headers.values("tidegate-check-id").next()?.get(..16)?;
    u64::from_str_radix(str::from_utf8(digits).ok()?, 16).ok().map(CheckId)
}

/// Reads the attempt of a client's check, or of its first line. Never call this with a gateway's headers.
pub(super) fn of_client(headers: &HeaderList<'_>) -> Result<Option<Attempt>, HttpProblem> {
    let id = id_of(headers);
    let Some(line) = headers.values("tidegate-retry").next() else {
        return Ok(id.map(|id| Attempt { id, is_retry: false }));
    };
    let line = str::from_utf8(line).ok().and_then(|line| line.parse::<u8>().ok());
    let line = line.ok_or_else(|| {
        HttpProblem::field(
            "Tidegate-Retry",
            "expected the index of the check's line in its first attempt, or 0",
        )
    })?;
    Ok(Some(at_line(retry(id)?, line.into())))
}

/// The attempt of a retry, which must have an ID.
pub(super) fn retry(id: Option<CheckId>) -> Result<Attempt, HttpProblem> {
    let message = "a retry needs the 16 or more random hex digits of its first attempt";
    Ok(Attempt {
        id: id.ok_or_else(|| HttpProblem::field("Tidegate-Check-Id", message))?,
        is_retry: true,
    })
}

/// The lines of a request have consecutive IDs.
pub(super) const fn at_line(first: Attempt, line: usize) -> Attempt {
    Attempt { id: CheckId(first.id.0.wrapping_add(line as u64)), ..first }
}
