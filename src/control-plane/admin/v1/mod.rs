//! Version 1 of the API: shows the configuration in effect, and changes it.
//!
//! Every object of the configuration has a path (`sites/shop/routes/api`); the same few
//! handlers serve them all. A change is answered when it is stored and published, with its epoch
//! (in the body, and as `ETag`). `?wait=node` waits until every worker serves it, `?wait=cluster`
//! until every worker of every node does. `If-Match` with an epoch applies a change only if nothing
//! else has changed since. A test compares the description of the API (`/v1/openapi.json`) with the
//! table of endpoints.

mod backends;
mod certificates;
mod explain;
mod extract;
mod forecast;
pub(crate) mod large_body;
mod log_level;
pub(crate) mod monitoring;
mod objects;
mod pages;
mod plan;
pub(crate) mod rate_limits;
mod reload;
mod rpc;
mod shards;
mod shortcuts;
mod store;
#[cfg(test)]
mod tests;
mod transaction;
mod trial;
mod waiting;

use std::sync::Arc;

use axum::Router;
use axum::routing::{delete, get, patch, post, put};

use self::monitoring::{connections, monitor, requests, top, traffic};
use self::shards::{handover, map_entries, shard_load};
use super::ApiContext;
pub(super) use extract::WAIT_SECONDS_MAX;

macro_rules! endpoints {
    ($($method:ident $path:literal => $handler:path,)*) => {
        /// Method and path of every endpoint.
        #[cfg(test)]
        pub(super) const ENDPOINTS: &[(&str, &str)] = &[$((stringify!($method), $path)),*];

        /// Returns the routes of all endpoints.
        pub(super) fn router() -> Router<Arc<ApiContext>> {
            Router::new()$(.route($path, $method($handler)))*
        }
    };
}

endpoints! {
    get "/v1/certificates" => certificates::list,
    get "/v1/certificates/{certificate}" => objects::read,
    put "/v1/certificates/{certificate}" => objects::write,
    patch "/v1/certificates/{certificate}" => objects::merge,
    delete "/v1/certificates/{certificate}" => objects::remove,
    get "/v1/monitor" => monitor::show,
    get "/v1/status" => pages::status,
    get "/v1/debug/connections" => connections::show,
    get "/v1/requests" => requests::list,
    post "/v1/connections/close" => requests::close,
    get "/v1/errors" => requests::errors,
    get "/v1/top" => top::show,
    get "/v1/traffic" => traffic::show,
    get "/v1/traffic/history" => traffic::history,
    get "/v1/traffic/{list}" => traffic::list,
    get "/v1/changes" => pages::changes,
    get "/v1/rate_limits" => rate_limits::list,
    put "/v1/rate_limits" => rate_limits::set,
    delete "/v1/rate_limits" => rate_limits::clear,
    get "/v1/log_level" => log_level::show,
    put "/v1/log_level" => log_level::set,
    get "/v1/export" => pages::export,
    get "/v1/openapi.json" => pages::openapi,
    get "/v1/settings" => objects::read,
    put "/v1/settings" => objects::write,
    patch "/v1/settings" => objects::merge,
    get "/v1/listeners" => objects::list,
    get "/v1/listeners/{listener}" => objects::read,
    put "/v1/listeners/{listener}" => objects::write,
    patch "/v1/listeners/{listener}" => objects::merge,
    delete "/v1/listeners/{listener}" => objects::remove,
    get "/v1/sites" => objects::list,
    get "/v1/sites/{site}" => objects::read,
    put "/v1/sites/{site}" => objects::write,
    patch "/v1/sites/{site}" => objects::merge,
    delete "/v1/sites/{site}" => objects::remove,
    get "/v1/sites/{site}/routes" => objects::list,
    get "/v1/sites/{site}/routes/{route}" => objects::read,
    put "/v1/sites/{site}/routes/{route}" => objects::write,
    patch "/v1/sites/{site}/routes/{route}" => objects::merge,
    delete "/v1/sites/{site}/routes/{route}" => objects::remove,
    get "/v1/shards" => objects::list,
    get "/v1/shards/{shard}" => objects::read,
    put "/v1/shards/{shard}" => objects::write,
    patch "/v1/shards/{shard}" => objects::merge,
    delete "/v1/shards/{shard}" => objects::remove,
    get "/v1/shards/{shard}/handover" => handover::show,
    delete "/v1/shards/{shard}/handover" => handover::abort,
    get "/v1/shards/{shard}/top" => shard_load::top,
    get "/v1/shards/{shard}/rebalance" => shard_load::proposal,
    post "/v1/shards/{shard}/rebalance" => shard_load::apply,
    get "/v1/shards/{shard}/map/{key}" => map_entries::show,
    put "/v1/shards/{shard}/map/{key}" => map_entries::write,
    delete "/v1/shards/{shard}/map/{key}" => map_entries::remove,
    get "/v1/groups" => objects::list,
    get "/v1/groups/{group}" => objects::read,
    put "/v1/groups/{group}" => objects::write,
    patch "/v1/groups/{group}" => objects::merge,
    delete "/v1/groups/{group}" => objects::remove,
    put "/v1/groups/{group}/policy" => shortcuts::policy,
    get "/v1/groups/{group}/backends" => objects::list,
    get "/v1/groups/{group}/backends/{backend}" => objects::read,
    put "/v1/groups/{group}/backends/{backend}" => objects::write,
    patch "/v1/groups/{group}/backends/{backend}" => objects::merge,
    delete "/v1/groups/{group}/backends/{backend}" => objects::remove,
    put "/v1/groups/{group}/backends/{backend}/weight" => shortcuts::weight,
    post "/v1/groups/{group}/backends/{backend}/drain" => shortcuts::drain,
    post "/v1/groups/{group}/backends/{backend}/maint" => shortcuts::maint,
    post "/v1/groups/{group}/backends/{backend}/ready" => shortcuts::ready,
    put "/v1/groups/{group}/backends/{backend}/node_state" => shortcuts::node_state,
    get "/v1/backends" => backends::list,
    get "/v1/backends/{backend}" => backends::show,
    post "/v1/heartbeat" => backends::heartbeat,
    post "/v1/transaction" => transaction::run,
    get "/v1/trial" => trial::show,
    post "/v1/trial/accept" => trial::accept,
    post "/v1/trial/revert" => trial::revert,
    post "/v1/plan" => plan::run,
    post "/v1/explain" => explain::run,
    post "/v1/reload" => reload::run,
    post "/v1/store/restore" => store::restore,
    post "/v1/rpc/add_server" => rpc::add_server,
    post "/v1/rpc/remove_server" => rpc::remove_server,
    post "/v1/rpc/health_check_passed" => rpc::health_check_passed,
    post "/v1/rpc/health_check_failed" => rpc::health_check_failed,
    get "/v1/rpc/get_next_server" => rpc::next_server_by_query,
    post "/v1/rpc/get_next_server" => rpc::next_server,
}
