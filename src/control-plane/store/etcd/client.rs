//! The calls of etcd's API that weir uses, over one connection to one member.

use std::time::Duration;

use axum::http::uri::PathAndQuery;
use prost::Message;
use tokio_stream::StreamExt as _;
use tonic::client::Grpc;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Channel, ClientTlsConfig, Endpoint};
use tonic::{Request, Streaming};

use super::codec::EtcdCodec;
use super::messages::{
    AuthenticateRequest, AuthenticateResponse, EtcdResponse, LeaseGrantRequest, LeaseRequest,
    LeaseResponse, PutRequest, RangeRequest, RangeResponse, StatusRequest, StatusResponse, Txn,
    TxnResponse, WatchRequest, WatchResponse, limited_range, range,
};

/// Number of bytes that a member may send before they are read, on the whole connection. The
/// largest response has half of this size.
const WINDOW_BYTES: u32 = 2 * 1024 * 1024;

/// Maximum length of an error that a member reports, in characters.
const ERROR_LENGTH_MAX: usize = 200;

/// Settings of a connection.
#[derive(Default)]
pub(super) struct Options {
    /// Name and password.
    pub(super) user: Option<(String, String)>,
    /// Needed for `https://`.
    pub(super) tls: Option<ClientTlsConfig>,
    /// The interval between probes on a connection, and the time limit for each response.
    pub(super) keep_alive: Duration,
}

/// A connection to one member; clones share it.
#[derive(Clone)]
pub(super) struct EtcdClient {
    grpc: Grpc<Channel>,
    /// Sent with each request once the user has logged in.
    token: Option<AsciiMetadataValue>,
}

impl EtcdClient {
    /// Connects to `http://HOST:PORT` or `https://HOST:PORT`, and logs in.
    pub(super) async fn connect(member: &str, options: Options) -> Result<EtcdClient, Error> {
        let mut endpoint = Endpoint::from_shared(member.to_owned())?
            .http2_keep_alive_interval(options.keep_alive)
            .keep_alive_timeout(options.keep_alive)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(WINDOW_BYTES / 2)
            .initial_connection_window_size(WINDOW_BYTES);
        if let Some(tls) = options.tls {
            endpoint = endpoint.tls_config(tls)?;
        }
        let mut client = EtcdClient {
            grpc: Grpc::new(endpoint.connect().await?),
            token: None,
        };
        if let Some((name, password)) = options.user {
            let request = AuthenticateRequest { name, password };
            let path = "/etcdserverpb.Auth/Authenticate";
            let response: AuthenticateResponse = client.call(path, request).await?;
            client.token = response.token.parse().ok();
        }
        Ok(client)
    }

    /// Reads one key, or the keys from `key` up to `end` if that is given.
    pub(super) async fn get(
        &mut self,
        key: String,
        end: Option<String>,
    ) -> Result<RangeResponse, Error> {
        let request = limited_range(key, end);
        self.call("/etcdserverpb.KV/Range", request).await
    }

    /// Reads a key as of an earlier revision. This fails if etcd has compacted that revision.
    pub(super) async fn read_at(&mut self, key: String, revision: i64) -> Result<(), Error> {
        let request = RangeRequest {
            revision,
            ..limited_range(key, None)
        };
        let read: RangeResponse = self.call("/etcdserverpb.KV/Range", request).await?;
        drop(read);
        Ok(())
    }

    pub(super) async fn status(&mut self) -> Result<StatusResponse, Error> {
        self.call("/etcdserverpb.Maintenance/Status", StatusRequest {})
            .await
    }

    /// Writes a key, which ends with the lease if one is given.
    pub(super) async fn put(
        &mut self,
        key: String,
        value: Vec<u8>,
        lease: Option<i64>,
    ) -> Result<(), Error> {
        let key = key.into_bytes();
        let lease = lease.unwrap_or_default();
        let request = PutRequest { key, value, lease };
        self.call("/etcdserverpb.KV/Put", request).await
    }

    pub(super) async fn txn(&mut self, txn: Txn) -> Result<TxnResponse, Error> {
        self.call("/etcdserverpb.KV/Txn", txn).await
    }

    /// Creates a lease with this lifetime in seconds; returns its id.
    pub(super) async fn grant_lease(&mut self, ttl: i64) -> Result<i64, Error> {
        let request = LeaseGrantRequest { ttl };
        let path = "/etcdserverpb.Lease/LeaseGrant";
        let response: LeaseResponse = self.call(path, request).await?;
        Ok(response.id)
    }

    /// Renews a lease; returns false if it had ended.
    pub(super) async fn renew_lease(&mut self, id: i64) -> Result<bool, Error> {
        let requests = tokio_stream::once(LeaseRequest { id });
        let path = "/etcdserverpb.Lease/LeaseKeepAlive";
        let mut responses: Streaming<LeaseResponse> = self.stream(path, requests).await?;
        match responses.message().await? {
            Some(response) => Ok(response.ttl > 0),
            None => Err(Error::closed()),
        }
    }

    /// Ends a lease, which removes its keys.
    pub(super) async fn revoke_lease(&mut self, id: i64) -> Result<(), Error> {
        self.call("/etcdserverpb.Lease/LeaseRevoke", LeaseRequest { id })
            .await
    }

    /// Watches a key. The first message confirms that the watch has begun.
    pub(super) async fn watch(&mut self, key: String) -> Result<Streaming<WatchResponse>, Error> {
        let create = Some(range(key, None));
        // The watch ends with the stream of requests, so that stream stays open.
        let requests = tokio_stream::once(WatchRequest { create }).chain(tokio_stream::pending());
        let mut events = self.stream("/etcdserverpb.Watch/Watch", requests).await?;
        match events.message().await? {
            Some(WatchResponse {
                canceled: true,
                cancel_reason,
            }) => Err(Error::decode(&cancel_reason)),
            Some(_) => Ok(events),
            None => Err(Error::closed()),
        }
    }

    /// Makes a call with one request and one response.
    pub(super) async fn call<Q, A>(&mut self, path: &'static str, request: Q) -> Result<A, Error>
    where
        Q: Message + 'static,
        A: EtcdResponse,
    {
        let mut responses = self.stream(path, tokio_stream::once(request)).await?;
        let response = responses.message().await?.ok_or_else(Error::closed)?;
        // An error may follow, but no other message: these could go on for ever.
        match responses.message().await? {
            None => Ok(response),
            Some(_) => Err(Error::Response("more than one response".to_owned())),
        }
    }

    /// Makes a call with a stream of requests and a stream of responses.
    async fn stream<Q, A>(
        &mut self,
        path: &'static str,
        requests: impl tokio_stream::Stream<Item = Q> + Send + 'static,
    ) -> Result<Streaming<A>, Error>
    where
        Q: Message + 'static,
        A: EtcdResponse,
    {
        let requests = self.prepare(requests);
        let mut grpc = self.grpc.clone().max_decoding_message_size(A::BYTES_MAX);
        grpc.ready().await?;
        let path = PathAndQuery::from_static(path);
        let responses = grpc.streaming(requests, path, EtcdCodec::default());
        Ok(responses.await?.into_inner())
    }

    fn prepare<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let metadata = request.metadata_mut();
        // This makes a member that is cut off from the others reject the request instead of waiting
        // for them.
        metadata.insert("hasleader", AsciiMetadataValue::from_static("true"));
        if let Some(token) = &self.token {
            metadata.insert("token", token.clone());
        }
        request
    }
}

/// The reason why a call has failed.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub(super) enum Error {
    /// The member cannot be reached, or the connection broke.
    #[error("{0}")]
    Connection(String),
    /// The member has responded with an error that may pass.
    #[error("{0}")]
    Response(String),
    /// The member has rejected the request for good, so a retry is useless.
    #[error("{0}")]
    Rejected(String),
    #[error("database space exceeded")]
    Full,
}

impl Error {
    /// Returns the error for a stream that has ended before the first response.
    fn closed() -> Error {
        Error::Connection("the member closed the stream".to_owned())
    }

    /// Classifies an error that a member has sent. Its gRPC code is too coarse for that, and a
    /// cancelled watch has none. Authentication errors may pass, because a member forgets all
    /// tokens when it restarts.
    fn decode(message: &str) -> Error {
        const FINAL: [&str; 4] = [
            "request is too large",
            "too many operations",
            "duplicate key",
            "permission denied",
        ];
        let message = printable(message);
        let plain = message.strip_prefix("etcdserver: ").unwrap_or(&message);
        let text = if plain.contains("database space exceeded") {
            return Error::Full;
        } else if FINAL.iter().any(|text| plain.contains(text)) {
            return Error::Rejected(plain.to_owned());
        } else if plain.contains("no leader") {
            "no leader: most members of etcd are down or cannot reach each other"
        } else if plain.contains("request timed out") {
            "etcd did not confirm in time: most of its members are down, cut off or slow"
        } else if plain.contains("too many requests") {
            "etcd is overloaded"
        } else {
            plain
        };
        Error::Response(text.to_owned())
    }
}

impl From<tonic::transport::Error> for Error {
    fn from(error: tonic::transport::Error) -> Error {
        Error::Connection(cause(&error))
    }
}

impl From<tonic::Status> for Error {
    fn from(status: tonic::Status) -> Error {
        // A status has a source only if it was created on this side, because the connection failed.
        if std::error::Error::source(&status).is_some() {
            return Error::Connection(cause(&status));
        }
        match status.message() {
            "" => Error::Response(status.code().to_string()),
            message => Error::decode(message),
        }
    }
}

/// Returns the beginning of a string from outside, in which nothing ends a line of the log or
/// controls a terminal.
fn printable(text: &str) -> String {
    let mut letters = text.chars();
    let mut start = letters
        .by_ref()
        .take(ERROR_LENGTH_MAX)
        .collect::<String>()
        .replace(char::is_control, " ");
    if letters.next().is_some() {
        start.push_str("...");
    }
    start
}

/// Returns the innermost cause: the errors around it only report that something has failed.
fn cause(error: &dyn std::error::Error) -> String {
    let mut innermost = error;
    while let Some(source) = innermost.source() {
        innermost = source;
    }
    innermost.to_string()
}
