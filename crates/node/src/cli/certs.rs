//! `tidegate certs`: creates a CA and issues node and region certificates.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Subcommand;
use tidegate_core::time::Micros;
use tidegate_system::{certs, clock};

use super::{exit::CliError, print_error};

/// Warn only if a certificate's validity is shortened by more than this.
const HOUR: Duration = Duration::from_secs(3_600);

/// `tidegate certs`.
#[derive(Debug, Subcommand)]
pub(crate) enum Certs {
    /// Create a certificate authority (CA): ca.pem and ca.key.
    Ca {
        /// The directory to write to.
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
        /// Validity period. Default: 3650d.
        #[arg(long, value_name = "TIME")]
        validity: Option<Micros>,
    },
    /// Issue a certificate shared by all nodes in a region: node.pem and node.key.
    Region {
        /// The directory with ca.pem and ca.key.
        #[arg(long, value_name = "DIR")]
        ca: PathBuf,
        /// The region.
        #[arg(long)]
        region: String,
        /// The directory to write to. Default: the region's name.
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
        /// Validity period, such as 90d, capped at the CA's expiry. Default: 365d.
        #[arg(long, value_name = "TIME")]
        validity: Option<Micros>,
    },
    /// Issue a certificate for a single node: node.pem and node.key.
    Node {
        /// The directory with ca.pem and ca.key.
        #[arg(long, value_name = "DIR")]
        ca: PathBuf,
        /// The node's region.
        #[arg(long)]
        region: String,
        /// The node's name.
        #[arg(long)]
        node: String,
        /// The directory to write to.
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
        /// Validity period, such as 90d, capped at the CA's expiry. Default: 365d.
        #[arg(long, value_name = "TIME")]
        validity: Option<Micros>,
    },
}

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
