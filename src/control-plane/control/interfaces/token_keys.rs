//! Fetches the keys of the issuers of tokens. [`IssuerKeys`] decides when.
//!
//! Redirects are not followed, and metadata that came over TLS cannot point to keys without it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, StatusCode, header};
use serde_json::Value;
use tokio::sync::Notify;
use tokio::time::timeout;
use weir_balance::admission::token::{FetchedKeys, IssuerKeys, Issuers, KeyLocation, KeySet};
use weir_base::text::without_byte_order_marks;
use weir_config::HttpUrl;
use weir_host::http_client::read_body;
use weir_runtime::clock::unix_micros;
use weir_runtime::task::spawn;

use super::connector::{RequestError, UrlConnector};

/// Time limit for a fetch, including discovery. Requests with an unknown key wait for it.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

const RESPONSE_BYTES_MAX: usize = 256 << 10;

/// Returns the issuers for the tables of this node, and starts the task that fetches their keys.
pub(crate) fn start(inherited: BTreeMap<String, FetchedKeys>) -> Arc<Issuers> {
    let demand = Arc::new(Notify::new());
    let notifier = Arc::clone(&demand);
    let issuers = Arc::new(Issuers::new(inherited, move || notifier.notify_one()));
    spawn(follow(Arc::clone(&issuers), demand));
    issuers
}

async fn follow(issuers: Arc<Issuers>, demand: Arc<Notify>) {
    demand.notified().await;
    loop {
        for (location, keys) in issuers.fetched() {
            if keys.begin_fetch(unix_micros()) {
                spawn(refresh(location, keys));
            }
        }
        let _ = timeout(CHECK_INTERVAL, demand.notified()).await;
    }
}

async fn refresh(location: KeyLocation, keys: Arc<IssuerKeys>) {
    let fetched = timeout(FETCH_TIMEOUT, fetch(&location))
        .await
        .unwrap_or_else(|_| Err("no response in time".into()));
    let fetched = fetched.map_err(|error| error.to_string());
    if !keys.end_fetch(fetched, unix_micros()) {
        return;
    }
    let url = &location.url;
    let Some(failure) = keys.failure() else {
        return tracing::info!("jwt: fetched keys from {url}");
    };
    let effect = if keys.is_empty() {
        "requests with a token get 503"
    } else {
        "the last keys stay in use"
    };
    tracing::warn!("jwt: cannot fetch keys from {url}: {failure}; {effect}");
}

async fn fetch(location: &KeyLocation) -> Result<KeySet, RequestError> {
    let mut connector = UrlConnector::new(location.ca_file.clone());
    let mut text = get(&mut connector, &location.url).await?;
    if let Some(issuer) = &location.discovered_issuer {
        let url = keys_url(&serde_json::from_str(&text)?, issuer)?;
        text = get(&mut connector, &url)
            .await
            .map_err(|error| format!("{url}: {error}"))?;
    }
    KeySet::parse_published(&text).ok_or_else(|| "the response is not a set of keys".into())
}

fn keys_url(metadata: &Value, issuer: &str) -> Result<HttpUrl, &'static str> {
    if metadata["issuer"] != issuer {
        return Err("the metadata has another issuer");
    }
    metadata["jwks_uri"]
        .as_str()
        .and_then(HttpUrl::parse)
        .filter(|url| url.is_tls || issuer.starts_with("http:"))
        .ok_or("the metadata has no jwks_uri with https")
}

async fn get(connector: &mut UrlConnector, url: &HttpUrl) -> Result<String, RequestError> {
    let request = Request::get(&*url.path)
        .header(header::HOST, &*url.authority)
        .header(header::USER_AGENT, "weir")
        .body(Body::empty())?;
    let mut connection = connector.connect(url).await?;
    let response = connection.send(request).await?;
    if response.status() != StatusCode::OK {
        return Err(format!("status {}", response.status().as_u16()).into());
    }
    let body = read_body(response.into_body(), RESPONSE_BYTES_MAX).await?;
    Ok(without_byte_order_marks(String::from_utf8(body)?))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn metadata_cannot_change_the_issuer_or_leave_tls() {
        for (issuer, keys, is_used) in [
            ("https://a", "https://b/keys", true),
            ("https://b", "https://b/keys", false),
            ("https://a", "http://a:80/keys", false),
        ] {
            let metadata = json!({"issuer": issuer, "jwks_uri": keys});
            assert_eq!(
                keys_url(&metadata, "https://a").is_ok(),
                is_used,
                "{metadata}"
            );
        }
    }
}
