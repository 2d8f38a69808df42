//! The admin interface: shows the state and configuration of this node, and changes them.
//!
//! | path | for | response |
//! |---|---|---|
//! | `/metrics` | Prometheus | text format 0.0.4 |
//! | `/live` | a supervisor | 200 while every worker runs |
//! | `/ready` | load balancers | 200 once every worker has a table, until the drain begins; |
//! | | | not if other nodes serve a newer revision or only they reach the backends, |
//! | | | nor if the store was not reached within `store.ready_age_max` |
//! | `/ui/` | operators | the dashboard, a page that uses `/v1`; `/` redirects there |
//! | `/v1/...` | operators and programs | JSON; `/v1/openapi.json` describes it |
//!
//! Everything but `/v1` is open to all clients that can reach the address; `access` defines what
//! `/v1` requires. The dashboard page itself contains no data; its script requests it from `/v1`. A
//! separate address can serve only `/metrics`, `/live` and `/ready`. The interface runs on the
//! control thread, so it does not slow down the workers. Limits on connections and queued changes,
//! and the `budget` of each request, bound how long it can delay that thread.

mod access;
mod attention;
mod budget;
mod clients;
mod connection_limit;
mod dashboard;
mod inquiries;
mod interface;
mod listeners;
mod metrics;
mod problem;
mod recent;
mod site_selection;
mod status;
mod streaming_body;
mod traffic;
mod v1;

use std::borrow::Cow;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::SystemTime;

pub use access::random_token;
pub use attention::quoted;
use axum::Router;
use axum::extract::{ConnectInfo, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
pub use interface::open;
pub use v1::description;
use weir_balance::table::Table;
use weir_base::client::ClientPrefix;
use weir_control::interfaces::admin_interface::ControlState;
use weir_state::{LifecyclePhase, SystemTraffic};
use weir_telemetry::exposition::BackendDetail;

use self::access::Access;
use self::attention::HangingScan;
use self::recent::RecentTraffic;
use self::streaming_body::PageSlots;

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The state that the pages are made from.
///
/// The trait object is for the compiler. Without it, each future of a handler makes it walk through
/// all types of the node many times over, to prove that they are `Send`.
struct ApiContext(Box<dyn DerefMut<Target = ApiSources> + Send + Sync>);

struct ApiSources {
    node: ControlState,
    unsaved: attention::UnsavedObjects,
    traffic: traffic::TrafficMeter,
    /// Whether metrics are per backend, group or listener.
    detail: BackendDetail,
    /// Limits how many pages of metrics are rendered at one time.
    pages: Arc<PageSlots>,
    budgets: budget::Budgets,
    /// Cached result: the share of the keys that each group of a shard rule owns.
    shares: status::Shares,
    recent: RecentTraffic,
    hanging: HangingScan,
    /// Start of the process.
    started: SystemTime,
}

impl Deref for ApiContext {
    type Target = ApiSources;

    fn deref(&self) -> &ApiSources {
        &self.0
    }
}

impl DerefMut for ApiContext {
    fn deref_mut(&mut self) -> &mut ApiSources {
        &mut self.0
    }
}

impl ApiContext {
    fn new(node: ControlState, detail: BackendDetail) -> ApiContext {
        let sources = Box::new(ApiSources {
            node,
            unsaved: attention::UnsavedObjects::default(),
            traffic: traffic::TrafficMeter::default(),
            detail,
            pages: Arc::default(),
            budgets: budget::Budgets::default(),
            shares: status::Shares::default(),
            recent: RecentTraffic::new(),
            hanging: HangingScan::default(),
            started: SystemTime::now(),
        });
        ApiContext(Box::new(sources))
    }

    /// Returns why load balancers should send no clients to this node now.
    fn not_ready(&self) -> Option<Cow<'static, str>> {
        match self.node.progress.borrow().phase {
            LifecyclePhase::Serving if is_stale(self) => Some("stale".into()),
            LifecyclePhase::Serving if self.node.control.names_awaited.read() > 0 => {
                Some("waiting for DNS".into())
            }
            LifecyclePhase::Serving if self.node.handle.awaits_kubernetes() => {
                Some("waiting for Kubernetes".into())
            }
            LifecyclePhase::Serving => {
                let why = self.node.handle.not_ready();
                why.map(|why| format!("this node {why}").into())
            }
            phase => Some(phase.to_string().into()),
        }
    }

    /// Returns the routing table; an empty one before the first is published.
    fn table(&self) -> Arc<Table> {
        let view = self.node.view.load_full();
        view.map(|view| Arc::clone(&view.table)).unwrap_or_default()
    }

    /// Returns the requests of the whole cluster in the last minute.
    fn system(&self) -> SystemTraffic {
        let cluster = self.node.cluster.as_ref();
        let others = cluster.map(|cluster| cluster.roll.borrow().others());
        self.node.monitor.system(&others.unwrap_or_default())
    }
}

/// The address of a client; none on a unix socket.
#[derive(Clone, Copy, Debug, Default)]
struct ClientAddress(Option<IpAddr>);

impl ClientAddress {
    /// Returns the address under which requests of this client are counted for limits. Clients that
    /// can choose among many addresses share one: those in an IPv6 /64, and all on the loopback.
    fn network(self) -> Option<IpAddr> {
        let address = self.0?;
        if address.is_loopback() {
            return Some(Ipv4Addr::LOCALHOST.into());
        }
        Some(ClientPrefix::subnet(address).first_address())
    }
}

/// The other end of a connection.
#[derive(Clone, Debug, Default)]
struct AdminPeer {
    address: ClientAddress,
    /// The user at a unix socket.
    user: Option<Arc<str>>,
}

impl From<SocketAddr> for AdminPeer {
    fn from(address: SocketAddr) -> Self {
        AdminPeer {
            address: ClientAddress(Some(address.ip().to_canonical())),
            user: None,
        }
    }
}

impl From<tokio::net::unix::SocketAddr> for AdminPeer {
    fn from(_: tokio::net::unix::SocketAddr) -> Self {
        AdminPeer::default()
    }
}

/// Returns all routes.
fn router(sources: Arc<ApiContext>, access: &Arc<Access>) -> Router {
    let admission = from_fn_with_state(Arc::clone(&sources), budget::admit);
    let routes = access::guard(v1::router().route_layer(admission))
        .merge(access::login(access))
        .merge(dashboard::router())
        .merge(health_routes());
    finished(routes, sources, access)
}

/// Returns only the routes that supervisors and Prometheus need.
fn health_router(sources: Arc<ApiContext>, access: &Arc<Access>) -> Router {
    finished(health_routes(), sources, access)
}

fn health_routes() -> Router<Arc<ApiContext>> {
    Router::new()
        .route("/metrics", get(metrics))
        .route("/live", get(live))
        .route("/ready", get(ready))
}

fn finished(
    routes: Router<Arc<ApiContext>>,
    sources: Arc<ApiContext>,
    access: &Arc<Access>,
) -> Router {
    let routes = routes
        .fallback(problem::no_such_path)
        .method_not_allowed_fallback(problem::no_such_method)
        .with_state(sources);
    access::guard_all(routes, access)
}

/// Renders the page on a separate thread, so that the control thread is not delayed, and sends it
/// while it is being rendered: with ten thousand backends it has tens of megabytes.
async fn metrics(
    State(sources): State<Arc<ApiContext>>,
    ConnectInfo(peer): ConnectInfo<ClientAddress>,
) -> Response {
    let slots = Arc::clone(&sources.pages);
    let kind = "text/plain; version=0.0.4; charset=utf-8";
    streaming_body::page(&slots, peer, kind, move |mut sender| {
        let parts = Box::new(move |part, is_last| sender.put(part, is_last));
        metrics::render(&sources, parts);
    })
    .await
}

async fn live(State(sources): State<Arc<ApiContext>>) -> Response {
    if sources.node.progress.borrow().died().is_empty() {
        plain(StatusCode::OK, "live")
    } else {
        plain(StatusCode::SERVICE_UNAVAILABLE, "worker died")
    }
}

async fn ready(State(sources): State<Arc<ApiContext>>) -> Response {
    match sources.not_ready() {
        Some(why) => plain(StatusCode::SERVICE_UNAVAILABLE, &why),
        None => plain(StatusCode::OK, "ready"),
    }
}

/// Reports whether the last contact with the store is longer ago than `ready_age_max`. If the
/// content is rejected, that is no reason: all nodes reject it, so none would be ready.
fn is_stale(sources: &ApiContext) -> bool {
    let (Some(store), Some(max)) = (
        &sources.node.store.following,
        sources.node.store.ready_age_max,
    ) else {
        return false;
    };
    store.stats.silence(SystemTime::now()) > max
}

fn plain(status: StatusCode, word: &str) -> Response {
    respond(status, "text/plain; charset=utf-8", format!("{word}\n"))
}

fn respond(status: StatusCode, content_type: &'static str, body: impl IntoResponse) -> Response {
    let mut response = (status, body).into_response();
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

#[cfg(test)]
mod tests;
