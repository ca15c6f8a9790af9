//! Acts on the status of a request's response, which may make the request free.

use std::{sync::OnceLock, thread};

use hyper::StatusCode;

use crate::{admission::Admission, charge::UnsentCheck, client::Client};

/// One request's charge. When it is dropped, it refunds a free request, or delivers a check that failed open.
pub(super) struct Bill<'a> {
    client: &'a Client,
    pub(super) unsent: OnceLock<UnsentCheck>,
    pub(super) admission: Option<Admission>,
    /// A request that is cancelled is billed.
    pub(super) status: StatusCode,
}

impl<'a> Bill<'a> {
    pub(super) const fn new(client: &'a Client) -> Self {
        Self { client, unsent: OnceLock::new(), admission: None, status: StatusCode::OK }
    }
}

impl Drop for Bill<'_> {
    fn drop(&mut self) {
        let status =
            if thread::panicking() { StatusCode::INTERNAL_SERVER_ERROR } else { self.status };
        if let Some(check) = self.unsent.take() {
            self.client.deliver_later(check, status);
        } else if let Some(admission) = &self.admission {
            self.client.finish(admission, status);
        }
    }
}
