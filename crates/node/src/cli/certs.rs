//! `tidegate certs`: creates a CA and issues node and region certificates.

use std::{path::Path, time::Duration};

use tidegate_core::time::Micros;
use tidegate_system::{certs, clock};

use super::{exit::CliError, print_error};

/// Warn only if a certificate's validity is shortened by more than this.
const HOUR: Duration = Duration::from_secs(3_600);

/// Writes a new certificate authority, `ca.pem` and `ca.key`, to `out`.
pub(crate) fn write_ca(out: &Path, validity: Option<Micros>) -> Result<(), CliError> {
    certs::make_ca(out, validity.map(clock::duration)).map_err(CliError::usage)
}

/// Writes `node.pem` and `node.key` to `out`, signed by the CA in `ca`. Warns if the CA's expiry shortens the validity.
pub(crate) fn write_node(
    ca: &Path,
    subject: impl Into<certs::Subject>,
    out: &Path,
    validity: Option<Micros>,
) -> Result<(), CliError> {
    let made = certs::make_node(ca, subject, out, validity.map(clock::duration))
        .map_err(CliError::usage)?;
    let wanted = validity.map_or(certs::NODE_LIFETIME, clock::duration);
    if made + HOUR < wanted {
        let hours = made.as_secs() / 3_600;
        print_error(&format_args!(
            "warning: the certificate expires in {} days and {} hours, together with the CA in {}",
            hours / 24,
            hours % 24,
            ca.display()
        ));
    }
    Ok(())
}
