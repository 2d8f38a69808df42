//! The address of the API server and the credentials for it: those of the pod, or of a kubeconfig.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{env, io};

use axum::http::Uri;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use tokio_rustls::rustls::ClientConfig;
use weir_config::{GroupTls, Secret};
use weir_runtime::fs::files::{SECRET_BYTES_MAX, read_text};
use weir_tls::{CaBundle, Certificate, ClientTls, VerifiedName};

const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

pub(crate) struct ApiServer {
    pub(crate) authority: String,
    pub(super) host: String,
    pub(super) port: u16,
    /// The beginning of all paths, if a proxy is in front.
    pub(super) path: String,
    pub(super) name: VerifiedName,
    pub(super) tls: Arc<ClientConfig>,
    token: Option<BearerToken>,
}

enum BearerToken {
    /// It is read for each request, because the kubelet replaces it every hour.
    File(PathBuf),
    Text(String),
}

impl ApiServer {
    /// Returns the API server of the cluster in which this process runs.
    ///
    /// # Errors
    /// If the process has no service account.
    pub(crate) fn in_pod() -> Result<ApiServer, String> {
        let host = variable("KUBERNETES_SERVICE_HOST")?;
        let port = variable("KUBERNETES_SERVICE_PORT")?;
        let url = if host.contains(':') {
            format!("https://[{host}]:{port}")
        } else {
            format!("https://{host}:{port}")
        };
        let account = Path::new(SERVICE_ACCOUNT);
        let tls = GroupTls {
            ca: Some(read(&account.join("ca.crt"))?.into()),
            ..GroupTls::default()
        };
        ApiServer::new(&url, &tls, Some(BearerToken::File(account.join("token"))))
    }

    /// Returns the API server of the current context of a kubeconfig.
    ///
    /// # Errors
    /// If the file lacks something, or its user needs another program to log in.
    pub(crate) fn from_kubeconfig(path: &Path) -> Result<ApiServer, String> {
        let text = read_text(path, SECRET_BYTES_MAX).map_err(|error| error.to_string())?;
        let file: Value = yaml_serde::from_str(&text).map_err(|error| error.to_string())?;
        let context = entry(&file, "context", &file["current-context"])?;
        let cluster = entry(&file, "cluster", &context["cluster"])?;
        let user = entry(&file, "user", &context["user"])?;
        if !user["exec"].is_null() || !user["auth-provider"].is_null() {
            return Err("weir runs no program to log in; use a token or a certificate".to_owned());
        }
        let directory = path.parent().unwrap_or(Path::new(""));
        let tls = GroupTls {
            server_name: cluster["tls-server-name"].as_str().map(Arc::from),
            ca: pem(cluster, "certificate-authority", directory)?,
            certificate: pem(user, "client-certificate", directory)?,
            private_key: pem(user, "client-key", directory)?.map(Secret),
            insecure_skip_verify: cluster["insecure-skip-tls-verify"] == true,
            ..GroupTls::default()
        };
        let token = match (user["tokenFile"].as_str(), user["token"].as_str()) {
            (Some(file), _) => Some(BearerToken::File(directory.join(file))),
            (None, token) => token.map(|token| BearerToken::Text(token.to_owned())),
        };
        ApiServer::new(cluster["server"].as_str().unwrap_or(""), &tls, token)
    }

    fn new(url: &str, tls: &GroupTls, token: Option<BearerToken>) -> Result<ApiServer, String> {
        let uri: Uri = url.parse().map_err(|_| invalid_server(url))?;
        if uri.scheme_str() != Some("https") {
            return Err(invalid_server(url));
        }
        let authority = uri.authority().ok_or_else(|| invalid_server(url))?;
        let host = authority.host().trim_matches(['[', ']']);
        let name = tls.server_name.as_deref().unwrap_or(host).to_owned();
        if !tls.insecure_skip_verify {
            let ca = tls
                .ca
                .as_ref()
                .ok_or("the cluster has no certificate-authority")?;
            CaBundle::from_pem(ca.as_bytes())?;
        }
        if let Some(chain) = &tls.certificate {
            let key = tls.private_key.as_ref().map_or("", |key| &key.0);
            Certificate::from_pem(chain.as_bytes(), key.as_bytes())?;
        }
        Ok(ApiServer {
            authority: authority.to_string(),
            host: host.to_owned(),
            port: authority.port_u16().unwrap_or(443),
            path: uri.path().trim_end_matches('/').to_owned(),
            name: VerifiedName::try_from(name).map_err(|_| invalid_server(url))?,
            tls: ClientTls::new(tls, None, None).config_with_system_time(),
            token,
        })
    }

    pub(super) async fn token(&self) -> io::Result<Option<String>> {
        let text = match &self.token {
            None => return Ok(None),
            Some(BearerToken::Text(text)) => text.clone(),
            Some(BearerToken::File(path)) => tokio::fs::read_to_string(path)
                .await
                .map_err(|error| io::Error::other(format!("{}: {error}", path.display())))?,
        };
        Ok(Some(text.trim().to_owned()))
    }
}

fn invalid_server(url: &str) -> String {
    format!("the server {url:?} is not like \"https://10.0.0.1:6443\"")
}

/// Returns the context, cluster or user with a name.
fn entry<'f>(file: &'f Value, kind: &str, name: &Value) -> Result<&'f Value, String> {
    let mut entries = file[format!("{kind}s")].as_array().into_iter().flatten();
    let found = entries.find(|entry| entry["name"] == *name);
    found
        .map(|entry| &entry[kind])
        .ok_or_else(|| format!("has no {kind} named {name}"))
}

/// Returns the text that a kubeconfig has in base64 under `KEY-data`, or in the file at `KEY`.
fn pem(section: &Value, key: &str, directory: &Path) -> Result<Option<Arc<str>>, String> {
    if let Some(encoded) = section[format!("{key}-data")].as_str() {
        let bytes = STANDARD
            .decode(encoded)
            .map_err(|_| format!("{key}-data is not base64"))?;
        return Ok(Some(String::from_utf8_lossy(&bytes).into()));
    }
    let text = section[key]
        .as_str()
        .map(|file| read(&directory.join(file)));
    Ok(text.transpose()?.map(Arc::from))
}

fn read(path: &Path) -> Result<String, String> {
    read_text(path, SECRET_BYTES_MAX).map_err(|error| format!("{}: {error}", path.display()))
}

fn variable(name: &str) -> Result<String, String> {
    env::var(name).map_err(|_| format!("{name} is not set"))
}
