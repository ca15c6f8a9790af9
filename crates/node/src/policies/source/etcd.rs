//! An etcd policy source, where each key under a prefix holds one policy file.
//!
//! Calls three methods of [etcd's API](https://etcd.io/docs/v3.5/learning/api/) directly through tonic, because
//! `etcd-client` would make `protoc` a build dependency.

use std::time::Duration;

use async_trait::async_trait;
use axum::http::uri::PathAndQuery;
use futures_util::{StreamExt as _, stream};
use prost::Message;
use tidegate_system::{grpc_client, sanitize::sanitize};
use tokio::{sync::oneshot, time};
use tonic::{
    Code, Request, Status, client::Grpc, metadata::AsciiMetadataValue, transport::Channel,
};
use tonic_prost::ProstCodec;

use super::{PolicySource, READ_TIMEOUT, SourceError};
use crate::{
    config::EtcdAddress,
    policies::{PolicyDocument, PolicyTexts, texts::MAX_SOURCE_BYTES},
};

const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";
const RANGE: &str = "/etcdserverpb.KV/Range";
const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// The pause after a watch has failed. If watches never work, the source is polled at this rate.
const PAUSE: Duration = Duration::from_secs(1);

/// How often a watched member must show that it is alive, and how long it has for that.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);

pub(super) struct EtcdSource {
    address: EtcdAddress,
    /// How many reads have failed. After each, the next server is used.
    failures: usize,
    /// The connection of the last read, and the revision that it has returned.
    last_read: Option<(EtcdSession, i64)>,
}

#[derive(Clone)]
struct EtcdSession {
    client: Grpc<Channel>,
    token: Option<AsciiMetadataValue>,
}

impl EtcdSource {
    pub(super) fn new(address: EtcdAddress) -> Self {
        Self { address, failures: 0, last_read: None }
    }

    /// The keys with the prefix. It ends with `/`, and `0` is the next character.
    fn keys(&self) -> KeyRange {
        let prefix = &self.address.prefix;
        KeyRange {
            key: prefix.clone(),
            range_end: format!("{}0", &prefix[..prefix.len() - 1]),
            start_revision: 0,
        }
    }

    /// Reads all keys, using a new connection so that the auth token is always fresh.
    async fn read_server(&mut self) -> Result<RangeResponse, Status> {
        let EtcdAddress { servers, tls, login, .. } = &self.address;
        let server = servers[self.failures % servers.len()].clone();
        let client =
            grpc_client::lazy(server, tls.clone()).max_decoding_message_size(MAX_SOURCE_BYTES);
        let mut session = EtcdSession { client, token: None };
        if let Some(login) = login {
            let request =
                AuthenticateRequest { name: login.user.clone(), password: login.password.clone() };
            session.token = match session.call(AUTHENTICATE, request).await {
                Ok(AuthenticateResponse { token }) => token.parse().ok(),
                // Nodes need their credentials before `etcdctl auth enable`, or that would cut them off.
                Err(status) if status.message().contains("authentication is not enabled") => None,
                Err(status) => return Err(status),
            };
        }
        let found: RangeResponse = session.call(RANGE, self.keys()).await?;
        self.last_read = Some((session, found.header.as_ref().map_or(0, |header| header.revision)));
        Ok(found)
    }

    /// Tries each server once, splitting the timeout so that a hung server cannot starve the others.
    async fn read_any_server(&mut self) -> Result<RangeResponse, SourceError> {
        let servers = self.address.servers.len();
        let max_time = READ_TIMEOUT / servers as u32 * 9 / 10;
        let mut reasons = Vec::new();
        for _ in 0..servers {
            match time::timeout(max_time, self.read_server()).await {
                Ok(Ok(found)) => return Ok(found),
                // Tonic reports an oversized response as OUT_OF_RANGE.
                Ok(Err(status))
                    if matches!(status.code(), Code::OutOfRange | Code::ResourceExhausted) =>
                {
                    return Err(SourceError::Wrong(sanitize(status.message())));
                }
                Ok(Err(status)) => reasons.push(grpc_client::describe(&status)),
                Err(_) => reasons.push(format!("it did not respond within {max_time:?}")),
            }
            self.failures += 1;
        }
        reasons.dedup();
        Err(SourceError::Unreachable(reasons.join("; ")))
    }

    /// Waits for the first change after the last read.
    async fn watch(&mut self) -> Result<(), Status> {
        let keys = self.keys();
        let (session, revision) =
            self.last_read.as_mut().ok_or_else(|| Status::unavailable("no connection"))?;
        let create = Some(KeyRange { start_revision: *revision + 1, ..keys });

        // The watch lasts as long as the request stream. End the stream on drop, or the connection would leak.
        let (_watching, ended) = oneshot::channel::<()>();
        let messages =
            stream::iter([WatchRequest { create }]).chain(stream::pending().take_until(ended));
        let request = session.prepare(messages).await?;
        let path = PathAndQuery::from_static(WATCH);
        let mut responses = session.client.streaming(request, path, ProstCodec::new()).await?;

        while let Some(WatchResponse { canceled, events }) = responses.get_mut().message().await? {
            if !events.is_empty() {
                return Ok(());
            }
            if canceled {
                break;
            }
        }
        Err(Status::unavailable("the watch has ended"))
    }
}

impl EtcdSession {
    /// Completes when the member no longer responds to a read of `key`. A frozen member would keep a watch open without
    /// a word, and Go servers close connections that ping often.
    async fn until_silent(mut self, key: String) {
        let one_key = KeyRange { key, range_end: String::new(), start_revision: 0 };
        loop {
            time::sleep(PROBE_INTERVAL).await;
            let read = self.call::<RangeResponse>(RANGE, one_key.clone());
            if !matches!(time::timeout(PROBE_INTERVAL, read).await, Ok(Ok(_))) {
                return;
            }
        }
    }

    /// Waits until the client can send, and attaches the session's metadata to `body`.
    async fn prepare<T>(&mut self, body: T) -> Result<Request<T>, Status> {
        self.client.ready().await.map_err(|error| Status::from_error(error.into()))?;

        let mut request = Request::new(body);
        // Makes a partitioned member fail rather than stay silent.
        request.metadata_mut().insert("hasleader", AsciiMetadataValue::from_static("true"));
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        Ok(request)
    }

    async fn call<R: Message + Default + 'static>(
        &mut self,
        method: &'static str,
        message: impl Message + 'static,
    ) -> Result<R, Status> {
        let request = self.prepare(message).await?;
        let path = PathAndQuery::from_static(method);
        Ok(self.client.unary(request, path, ProstCodec::new()).await?.into_inner())
    }
}

#[async_trait]
impl PolicySource for EtcdSource {
    async fn read(&mut self) -> Result<PolicyTexts, SourceError> {
        self.last_read = None;
        let found = self.read_any_server().await?;
        let documents = found.kvs.into_iter().map(|KeyValue { key, value }| {
            let name = sanitize(&String::from_utf8_lossy(&key));
            match String::from_utf8(value) {
                Ok(text) => Ok(PolicyDocument { name, text }),
                Err(_) => Err(SourceError::Wrong(format!("{name}: the value is not UTF-8"))),
            }
        });
        Ok(documents.collect::<Result<Vec<_>, _>>()?.into())
    }

    async fn changed(&mut self) {
        let Some((session, _)) = &self.last_read else { return time::sleep(PAUSE).await };
        let silence = session.clone().until_silent(self.address.prefix.clone());
        tokio::select! {
            watched = self.watch() => if watched.is_err() {
                time::sleep(PAUSE).await;
            },
            // The next read starts with another member.
            () = silence => self.failures += 1,
        }
    }
}

/// The fields shared by `RangeRequest` and `WatchCreateRequest`. In a range request, field 3 is the limit, and 0 means
/// unlimited.
#[derive(Clone, PartialEq, Message)]
struct KeyRange {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "2")]
    range_end: String,
    #[prost(int64, tag = "3")]
    start_revision: i64,
}

/// The keys are sorted.
#[derive(Clone, PartialEq, Message)]
struct RangeResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(message, repeated, tag = "2")]
    kvs: Vec<KeyValue>,
}

#[derive(Clone, PartialEq, Message)]
struct ResponseHeader {
    #[prost(int64, tag = "3")]
    revision: i64,
}

#[derive(Clone, PartialEq, Message)]
struct KeyValue {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "5")]
    value: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
struct WatchRequest {
    #[prost(message, optional, tag = "1")]
    create: Option<KeyRange>,
}

#[derive(Clone, PartialEq, Message)]
struct WatchResponse {
    #[prost(bool, tag = "4")]
    canceled: bool,
    /// The contents are ignored, since any event triggers a full read.
    #[prost(message, repeated, tag = "11")]
    events: Vec<()>,
}

#[derive(Clone, PartialEq, Message)]
struct AuthenticateRequest {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    password: String,
}

#[derive(Clone, PartialEq, Message)]
struct AuthenticateResponse {
    #[prost(string, tag = "2")]
    token: String,
}
