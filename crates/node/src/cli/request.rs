//! Requests to a running node, for commands that print or change something there.

use std::{error::Error, fmt, path::Path, time::Duration};

use http_body_util::{BodyExt as _, Full, Limited};
use hyper::{
    Method, Request, StatusCode,
    body::Bytes,
    header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue},
};
use hyper_util::{client::legacy as http, rt::TokioExecutor};
use serde_json::Value;

use super::{
    arguments::TlsFiles,
    connect::{self, connector},
    exit::CliError,
};

/// How long a node may take to answer.
const ANSWER_MAX: Duration = Duration::from_secs(10);
const ANSWER_BYTES_MAX: usize = 1 << 20;

/// A request to a node.
#[derive(Debug)]
pub(crate) struct NodeRequest<'a> {
    pub(crate) method: Method,
    /// Where the node listens, without a path.
    pub(crate) url: &'a str,
    /// The setting that `url` belongs to, for error messages.
    pub(crate) listener: &'static str,
    pub(crate) path: String,
    /// JSON; empty for none.
    pub(crate) body: String,
    /// The file with the operators' token, if the node requires it.
    pub(crate) token_file: Option<&'a Path>,
    pub(crate) tls: &'a TlsFiles,
}

/// An answer of a node.
pub(crate) struct NodeReply {
    pub(crate) status: StatusCode,
    /// The body; null if it is no JSON.
    pub(crate) json: Value,
}

impl NodeRequest<'_> {
    /// Sends the request, and returns the answer's JSON. An answer that is no success becomes an error with its detail.
    pub(crate) async fn send(self) -> Result<Value, CliError> {
        let (url, listener) = (self.full_url(), self.listener);
        let NodeReply { status, json } = self.reply().await?;
        if status.is_success() {
            return Ok(json);
        }
        let detail = json["detail"].as_str().unwrap_or("the answer has no details");
        let mut text = format!("{url}: {status}: {detail}{}", field_errors(&json));
        if detail == "there is no such path" {
            text += &format!("; is that `{listener}` of a node?");
        }
        Err(if status == StatusCode::BAD_REQUEST {
            CliError::usage(text)
        } else {
            CliError::broken(text)
        })
    }

    fn full_url(&self) -> String {
        format!("{}{}", self.url.trim_end_matches('/'), self.path)
    }

    /// Sends the request, and returns the answer, whatever its status.
    pub(crate) async fn reply(self) -> Result<NodeReply, CliError> {
        let url = self.full_url();
        let mut request = Request::builder()
            .method(self.method)
            .uri(&url)
            .header(CONTENT_TYPE, "application/json")
            .body(Full::<Bytes>::from(self.body))
            .map_err(|error| CliError::usage(format_args!("{url}: {error}")))?;
        if let Some(file) = self.token_file {
            request.headers_mut().insert(AUTHORIZATION, authorization(file)?);
        }
        let unreachable = |why: &dyn fmt::Display| {
            let listener = self.listener;
            CliError::unreachable(format_args!(
                "{url}: {why}; does the node run, and is that its `{listener}`?"
            ))
        };
        let connector = connector(request.uri(), self.tls)?;
        let client = http::Client::builder(TokioExecutor::new()).build(connector);
        let answer = async {
            let response =
                client.request(request).await.map_err(|error| unreachable(&root_cause(&error)))?;
            let status = response.status();
            let body = Limited::new(response.into_body(), ANSWER_BYTES_MAX).collect().await;
            Ok((status, body.map_err(|error| unreachable(&error))?.to_bytes()))
        };
        let (status, body) = tokio::time::timeout(ANSWER_MAX, answer)
            .await
            .unwrap_or_else(|_| Err(unreachable(&"no answer came")))?;
        Ok(NodeReply { status, json: serde_json::from_slice(&body).unwrap_or_default() })
    }
}

/// The innermost error, such as "Connection refused". The outer ones only name a stage.
fn root_cause<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    error.source().map_or(error, root_cause)
}

/// The header with the token in a file.
fn authorization(file: &Path) -> Result<HeaderValue, CliError> {
    let token = connect::read(file)?;
    let value = [b"Bearer ", token.trim_ascii()].concat();
    let mut value = HeaderValue::from_bytes(&value)
        .map_err(|_| CliError::usage(format_args!("{} is not a token", file.display())))?;
    value.set_sensitive(true);
    Ok(value)
}

/// The mistakes that an answer lists, as the end of a sentence.
fn field_errors(answer: &Value) -> String {
    let errors = answer["errors"].as_array().map(Vec::as_slice).unwrap_or_default();
    let texts = errors.iter().filter_map(|error| {
        Some(format!("; {}: {}", error["field"].as_str()?, error["message"].as_str()?))
    });
    texts.collect()
}
