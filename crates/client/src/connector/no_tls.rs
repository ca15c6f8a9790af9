//! Without the feature `tls`, an `https://` URL is an error.

use std::io;

use super::{ByteStream, Certificates};
use crate::error::CertificateError;

#[derive(Clone)]
pub(super) enum ClientTls {}

impl ClientTls {
    pub(super) fn new(_: &Certificates<'_>, _: bool) -> Result<Self, CertificateError> {
        Err(CertificateError {
            what: "`https://`",
            reason: "enable the feature `tls` of tidegate-client".into(),
        })
    }

    pub(super) async fn handshake(
        &self,
        _: String,
        _: Box<dyn ByteStream>,
    ) -> io::Result<Box<dyn ByteStream>> {
        match *self {}
    }
}
