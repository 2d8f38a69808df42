//! The client of the API server: `kube` connects and logs in, and weir bounds what it reads.

pub(crate) mod events;
mod fetch;
pub(crate) mod host_record;
mod json;
pub(crate) mod lease;
pub(crate) mod quota;
pub(crate) mod status_writer;
pub(crate) mod watch;

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Method, Request, StatusCode, header};
use hyper_util::client::legacy::{self, connect::HttpConnector};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use kube_client::client::ConfigExt as _;
use kube_client::config::{KubeConfigOptions, Kubeconfig};
use kube_client::{Client, Config};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tokio_stream::StreamExt as _;
use tower::{BoxError, ServiceBuilder};

const CONNECT_WITHIN: Duration = Duration::from_secs(5);

/// A watch is silent for minutes, and must still notice that the network is cut.
const KEEPALIVE_EVERY: Duration = Duration::from_secs(5);

/// Time limit for a response that is not a watch.
const RESPONSE_WITHIN: Duration = Duration::from_secs(60);

/// Maximum size of a response or of an event. etcd stores at most 1.5 MiB for a resource, and JSON
/// takes up to six bytes for one.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

const WHOLE: &str = "application/json";

/// Asks a watch to send only the metadata of its resources.
const METADATA: &str =
    "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json";

/// The same for a list.
const METADATA_LIST: &str =
    "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json";

pub(crate) struct ApiServer {
    pub(crate) authority: String,
    config: Config,
    /// `None` before the first login, and after the API server has rejected its credentials.
    client: Arc<Mutex<Option<Client>>>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ApiError {
    /// The API server has responded with this status and message.
    #[error("{0}: {1}")]
    Rejected(StatusCode, String),
    /// There is no usable response.
    #[error("{0}")]
    Failed(String),
    #[error("the response is too long")]
    TooLong,
}

impl ApiError {
    pub(crate) fn is(&self, status: StatusCode) -> bool {
        matches!(self, ApiError::Rejected(own, _) if *own == status)
    }

    /// The outer errors of the client say only which step has failed.
    fn from_root_cause(mut error: &dyn std::error::Error) -> ApiError {
        while let Some(source) = error.source() {
            error = source;
        }
        ApiError::from_display(error)
    }

    fn from_display(error: impl fmt::Display) -> ApiError {
        ApiError::Failed(error.to_string())
    }
}

impl ApiServer {
    /// Reads the current context of a kubeconfig, or else the settings of the pod's cluster.
    pub(crate) async fn new(kubeconfig: Option<&Path>) -> Result<ApiServer, BoxError> {
        let config = match kubeconfig {
            Some(path) => {
                let file = Kubeconfig::read_from(path)?;
                Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await?
            }
            None => Config::incluster()?,
        };
        let url = &config.cluster_url;
        let (Some("https"), Some(authority)) = (url.scheme_str(), url.authority()) else {
            return Err(format!("the server {url} is not like https://10.0.0.1:6443").into());
        };
        Ok(ApiServer {
            authority: authority.to_string(),
            config,
            client: Arc::default(),
        })
    }

    /// Returns a client that has logged in. That may run a program, which may fail or hang, and
    /// must not keep the node from serving its cache file.
    async fn client(&self) -> Result<Client, ApiError> {
        let mut known = Arc::clone(&self.client).lock_owned().await;
        if let Some(client) = &*known {
            return Ok(client.clone());
        }
        let config = self.config.clone();
        let login = spawn_blocking(move || Ok(known.insert(log_in(&config)?).clone()));
        let result: Result<_, BoxError> = login.await.map_err(ApiError::from_display)?;
        result.map_err(ApiError::from_display)
    }

    /// Sends a request and returns the JSON of its response. A PATCH is a merge patch.
    ///
    /// # Errors
    /// If there is no response, or its status is not 2xx.
    pub(crate) async fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value, ApiError> {
        let body = self.open(method, path, body, WHOLE).await?;
        let bytes = read_body(body, RESPONSE_BYTES_MAX).await?;
        json::parse(&bytes).map_err(ApiError::from_display)
    }

    /// Does the same as [`ApiServer::call`], but returns when the response begins.
    async fn open(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
        accept: &str,
    ) -> Result<Body, ApiError> {
        let content_type = match method {
            Method::PATCH => "application/merge-patch+json",
            _ => "application/json",
        };
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(
                header::USER_AGENT,
                concat!("weir/", env!("CARGO_PKG_VERSION")),
            )
            .header(header::ACCEPT, accept)
            .header(header::CONTENT_TYPE, content_type);
        let body = body.map(Value::to_string).unwrap_or_default().into_bytes();
        let request = request.body(body.into()).map_err(ApiError::from_display)?;
        let client = in_time(self.client()).await??;
        let response = in_time(client.send(request))
            .await?
            .map_err(|error| ApiError::from_root_cause(&error))?;
        let status = response.status();
        let body = Body::new(response.into_body());
        if status.is_success() {
            return Ok(body);
        }
        // `kube` renews neither certificates nor tokens without a time of expiry.
        if status == StatusCode::UNAUTHORIZED
            && let Ok(mut client) = self.client.try_lock()
        {
            *client = None;
        }
        let reply = read_body(body, RESPONSE_BYTES_MAX)
            .await
            .unwrap_or_default();
        let reply = json::parse(&reply).unwrap_or_default();
        let message = reply["message"].as_str().unwrap_or("no message");
        Err(ApiError::Rejected(status, message.to_owned()))
    }
}

fn log_in(config: &Config) -> Result<Client, BoxError> {
    // The default client of `kube` has no TCP keepalive.
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(CONNECT_WITHIN));
    tcp.set_keepalive(Some(KEEPALIVE_EVERY));
    tcp.set_keepalive_interval(Some(KEEPALIVE_EVERY));
    tcp.set_keepalive_retries(Some(3));
    let pool = legacy::Client::builder(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        .build(config.rustls_https_connector_with_connector(tcp)?);
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(config.auth_layer()?)
        .layer(config.extra_headers_layer()?)
        .map_err(BoxError::from)
        .service(pool);
    Ok(Client::new(service, ""))
}

async fn read_body(body: Body, bytes_max: usize) -> Result<Vec<u8>, ApiError> {
    let mut chunks = body.into_data_stream();
    in_time(async move {
        let mut bytes = Vec::new();
        while let Some(chunk) = chunks.try_next().await.map_err(ApiError::from_display)? {
            if bytes.len() + chunk.len() > bytes_max {
                return Err(ApiError::TooLong);
            }
            bytes.extend_from_slice(&chunk);
        }
        Ok(bytes)
    })
    .await?
}

async fn in_time<T>(work: impl Future<Output = T>) -> Result<T, ApiError> {
    let result = timeout(RESPONSE_WITHIN, work).await;
    result.map_err(|_| ApiError::Failed(format!("no response within {RESPONSE_WITHIN:?}")))
}

/// Returns a string as the value of a parameter.
fn encoded(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-');
    utf8_percent_encode(text, ESCAPED).to_string()
}

fn string_or_empty(value: &Value) -> String {
    value.as_str().unwrap_or("").to_owned()
}
