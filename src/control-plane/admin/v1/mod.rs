//! Version 1 of the API: shows the configuration in effect, and changes it.
//!
//! Every object of the configuration has a path (`sites/shop/routes/api`); the same few handlers
//! serve them all. A change gets its response when it is stored and published, with its epoch (in
//! the body, and as `ETag`). `?wait=node` waits until every worker serves it, `?wait=cluster` until
//! every worker of every node does. `If-Match` with an epoch applies a change only if nothing else
//! has changed since. The table of endpoints below makes both the router and the description of the
//! API (`/v1/openapi.json`).

mod backends;
mod boxed_handler;
mod certificates;
mod explain;
mod extract;
mod forecast;
mod idle;
mod log_level;
mod monitoring;
mod objects;
mod openapi;
mod pages;
mod plan;
mod rate_limits;
mod reload;
mod rpc;
mod shards;
mod shortcuts;
mod store;
mod transaction;
mod trial;
mod waiting;

use std::sync::Arc;

use axum::Router;
use axum::routing::{delete, get, patch, post, put};
use serde_json::Value;
use weir_config::AdminRole;
use weir_control::health::Heartbeat;
use weir_control::monitor::MonitorQuery;
use weir_state as state;

use self::boxed_handler::BoxedHandler;
use self::monitoring::{busiest, connections, requests, traffic};
use self::openapi::{ApiDescription, bodies};
use self::shards::{conversion, handover, holds, map_entries, shard_load};
use super::ApiContext;
use crate::access::for_role;
use crate::traffic::ListQuery;

/// Declares the endpoints, grouped by their tags, for both the router and the description.
///
/// The first paragraph of a comment is the summary. The name after `as` is the id of the operation,
/// and the role after `for` the least that it needs. The calls that follow are methods of
/// [`openapi::EndpointDescription`].
macro_rules! endpoints {
    ($($(#[doc = $about:literal])+ $tag:ident {$(
        $(#[doc = $comment:literal])+
        $method:ident $path:literal => $handler:path as $id:ident for $role:ident
        $(, $call:ident $(::<$type:ty>)? ($($argument:expr),*))+;
    )+})+) => {
        /// Returns the routes of all endpoints.
        pub(super) fn router() -> Router<Arc<ApiContext>> {
            Router::new()$($(
                .route($path, for_role(AdminRole::$role, $method(BoxedHandler::new($handler))))
            )+)+
        }

        /// Returns the description of the API in OpenAPI 3.1.
        #[must_use]
        pub fn description() -> Value {
            let mut description = ApiDescription::new();
            $(
                description.begin_tag(stringify!($tag), &[$($about),+]);
                $(description
                    .endpoint(
                        stringify!($method),
                        $path,
                        stringify!($id),
                        AdminRole::$role,
                        &[$($comment),+],
                    )
                    $(.$call$(::<$type>)?($($argument),*))+;)+
            )+
            description.finish()
        }
    };
}

endpoints! {
    /// The health of backends as this node sees it, and the heartbeats that backends send.
    health {
        /// List the health of all backends, one entry per resolved address
        get "/v1/backends" => backends::list as list_health for Viewer,
            query::<backends::HealthParameters>(), only(&["down", "group", "latency"]),
            errors(&[404]), returns::<state::Backends>("Backends, ordered by group.");
        /// Get the health of a backend with its sources, reasons, times and history
        get "/v1/backends/{backend}" => backends::show as read_health for Viewer,
            query::<backends::HealthParameters>(), only(&["down", "group", "latency"]),
            returns::<backends::BackendDetailsList>(
                "Backends with this id: one entry per group and address."
            );
        /// Report the load and health of a backend (heartbeat); nothing is stored
        post "/v1/heartbeat" => backends::heartbeat as heartbeat for Operator,
            headers::<bodies::SignatureHeader>(), body::<Heartbeat>(), errors(&[404, 409]),
            tagged::<backends::HeartbeatReceipt>("Accepted.");
    }

    /// The state of the node that receives the request, and operations on it.
    node {
        /// List the certificates of this node, and files that cannot be used
        get "/v1/certificates" => certificates::list as certificates for Viewer,
            returns::<state::Certificates>("Certificates, in the order of the configuration.");
        /// Get the requests of the whole cluster in the last minute, current metrics of all nodes
        /// and backends, and their history of up to an hour; any node can respond for the cluster
        get "/v1/monitor" => pages::monitor as monitor for Viewer,
            query::<MonitorQuery>(),
            returns::<state::History>(
                "Nodes ordered by name, and the first 1,000 backends ordered by group and id."
            );
        /// Get what needs attention, and the state of the node, its listeners and groups, and the
        /// other nodes; counters are totals, and rates the difference of two responses
        get "/v1/status" => pages::status as status for Viewer,
            query::<backends::HealthParameters>(), returns::<state::Status>("Status.");
        /// List the connections of each worker, up to 256 per worker
        get "/v1/debug/connections" => connections::show as connections for Viewer,
            returns::<bodies::WorkerList>("Workers, in ascending order.");
        /// List the oldest requests in progress on this node that meet every condition
        get "/v1/requests" => requests::list as requests for Viewer,
            query::<requests::RequestParams>(),
            returns::<state::RequestList>("The requests, the oldest first.");
        /// Close the connections of clients on this node that meet every condition; at least one is
        /// required
        post "/v1/connections/close" => requests::close as close_connections for Operator,
            body::<bodies::ConnectionSelection>(),
            returns::<state::ClosedConnections>("The connections are being closed.");
        /// List the last invalid requests of each listener and responses of each group, with
        /// secrets masked
        get "/v1/errors" => requests::errors as errors for Viewer,
            query::<requests::RejectionParams>(),
            returns::<state::RejectedMessages>("The messages, the newest first.");
        /// List the busiest clients, paths, hosts and backends of this node
        ///
        /// Deprecated: use /v1/traffic/busiest and /v1/traffic/backends.
        get "/v1/top" => busiest::show as top for Viewer,
            query::<busiest::TopParams>(), deprecated(),
            returns::<state::Busiest>("Four lists, the highest figure first.");
        /// Get the rates of this node in the last seconds, and a map of its traffic from listeners
        /// to backends
        get "/v1/traffic" => traffic::show as traffic for Viewer,
            query::<traffic::FocusParams>(), errors(&[404, 503]),
            returns::<state::Traffic>("The totals, the listeners and the map.");
        /// List the busiest clients, paths and hosts of this node in the last minutes
        get "/v1/traffic/busiest" => busiest::show as traffic_busiest for Viewer,
            query::<busiest::TopParams>(),
            returns::<state::Busiest>("Three lists, the highest figure first.");
        /// Get the requests, errors and latencies of this node for up to an hour
        get "/v1/traffic/history" => traffic::history as traffic_history for Viewer,
            query::<traffic::HistoryParams>(),
            returns::<state::TrafficHistory>("One sample for every five seconds.");
        /// List sites, routes, groups or backends with their rates and health, one page at a time
        get "/v1/traffic/{list}" => traffic::list as traffic_list for Viewer,
            query::<ListQuery>(), errors(&[503]),
            returns::<state::TrafficList>("One page of the list.");
        /// List the history of changes, with their authors and values
        ///
        /// The operation undo of a transaction takes one back.
        get "/v1/changes" => pages::changes as changes for Viewer,
            query::<pages::ChangeListParams>(),
            returns::<state::RecentChanges>("The changes, the newest first.");
        /// Show what a client has left of each rate limit on this node; without a client, those
        /// that were rejected recently or have a rate of their own
        get "/v1/rate_limits" => rate_limits::list as rate_limits for Viewer,
            query::<rate_limits::ClientParams>(),
            returns::<state::ClientRates>("At most 100 counters.");
        /// Give a client a rate of its own at one limit, on this node and for a limited time
        put "/v1/rate_limits" => rate_limits::set as set_rate_limit for Admin,
            query::<rate_limits::ClientParams>(), body::<rate_limits::OwnRateBody>(),
            errors(&[409]), returns::<state::ClientRates>("The counter of the client.");
        /// Forget the requests of a client on this node, and the rates that were set for it
        delete "/v1/rate_limits" => rate_limits::clear as clear_rate_limits for Admin,
            query::<rate_limits::ClientParams>(),
            returns::<state::ClientRates>("The counters of the client.");
        /// Get the level of this node's own log
        get "/v1/log_level" => log_level::show as log_level for Viewer,
            errors(&[400, 409]), returns::<bodies::LogLevelResponse>("The level.");
        /// Set the level of this node's own log, until a restart or until a reload changes it
        put "/v1/log_level" => log_level::set as set_log_level for Admin,
            body::<bodies::NewLogLevel>(), errors(&[409]),
            returns::<bodies::LogLevelResponse>("The new level.");
        /// Export the configuration in effect as a file
        ///
        /// Secrets are shown as "(hidden)"; writing that value back keeps the secret.
        get "/v1/export" => pages::export as export for Viewer,
            query::<pages::Wanted>(), returns_text("application/toml", "string", "TOML.");
        /// Get this document
        get "/v1/openapi.json" => pages::openapi as openapi for Viewer,
            returns_text("application/json", "object", "OpenAPI 3.1.");
        /// Show how a request would be routed, without sending it
        ///
        /// A request with cookies or credentials needs the role admin.
        post "/v1/explain" => explain::run as explain for Viewer,
            body::<explain::Asks>(), errors(&[404, 503]),
            returns::<state::Explanation>("The routing decision."), etag();
        /// Read the configuration file again, as SIGHUP does
        post "/v1/reload" => reload::run as reload for Admin,
            errors(&[400, 409, 422, 503, 504]),
            returns::<state::Reload>(
                "The file is in effect, or [store] is in use and the file is ignored."
            );
        /// Replace the content of etcd by the configuration that this node serves
        ///
        /// For an etcd that has lost its data, or has a revision that nodes reject or cannot serve.
        /// It makes a new revision, which all nodes follow, encrypted and signed with the first key
        /// of the cluster. Rejected if another node knows a newer revision. In a local store, it
        /// replaces the damaged records.
        post "/v1/store/restore" => store::restore as restore_store for Admin,
            errors(&[400, 409, 503]),
            tagged::<store::RestoredStore>("The new revision of the store.");
        /// Declare that a node is gone, so that holds and failovers no longer wait for it
        ///
        /// If the node still serves clients, it may send writes to the old group of a key.
        delete "/v1/nodes/{node}" => store::forget as forget_node for Admin,
            errors(&[400, 409, 503]), tagged::<objects::PathBody>("Forgotten.");
    }

    /// The keys that belong to no other object, such as those of [overload].
    settings {
        /// Get the settings
        get "/v1/settings" => objects::read as read_settings for Viewer, read();
        /// Create or replace the settings
        put "/v1/settings" => objects::write as write_settings for Admin,
            write("Settings"), errors(&[404]);
        /// Change keys of the settings
        patch "/v1/settings" => objects::merge as merge_settings for Admin, merge(), errors(&[404]);
    }

    /// The [[certificate]] sections of the configuration.
    certificates {
        /// Get a certificate
        get "/v1/certificates/{certificate}" => objects::read as read_certificate for Viewer,
            read();
        /// Create or replace a certificate
        put "/v1/certificates/{certificate}" => objects::write as write_certificate for Admin,
            write("CertificateSource"), position();
        /// Change keys of a certificate
        patch "/v1/certificates/{certificate}" => objects::merge as merge_certificate for Admin,
            merge();
        /// Remove a certificate
        delete "/v1/certificates/{certificate}" => objects::remove as remove_certificate for Admin,
            remove();
    }

    /// The [[listener]] sections of the configuration.
    listeners {
        /// List all listeners
        get "/v1/listeners" => objects::list as list_listeners for Viewer, list();
        /// Get a listener
        get "/v1/listeners/{listener}" => objects::read as read_listener for Viewer, read();
        /// Create or replace a listener
        put "/v1/listeners/{listener}" => objects::write as write_listener for Admin,
            write("Listener"), position();
        /// Change keys of a listener
        patch "/v1/listeners/{listener}" => objects::merge as merge_listener for Admin, merge();
        /// Remove a listener
        delete "/v1/listeners/{listener}" => objects::remove as remove_listener for Admin, remove();
    }

    /// The [[network]] sections of the configuration.
    networks {
        /// List all networks
        get "/v1/networks" => objects::list as list_networks for Viewer, list();
        /// Get a network
        get "/v1/networks/{network}" => objects::read as read_network for Viewer, read();
        /// Create or replace a network
        put "/v1/networks/{network}" => objects::write as write_network for Admin,
            write("Network"), force(), position();
        /// Change keys of a network
        patch "/v1/networks/{network}" => objects::merge as merge_network for Admin,
            merge(), force();
        /// Remove a network
        delete "/v1/networks/{network}" => objects::remove as remove_network for Admin, remove();
    }

    /// The [[site]] sections of the configuration. The site site_defaults holds the settings of all
    /// sites.
    sites {
        /// List all sites
        get "/v1/sites" => objects::list as list_sites for Viewer, list();
        /// Get a site
        get "/v1/sites/{site}" => objects::read as read_site for Viewer, read();
        /// Create or replace a site
        put "/v1/sites/{site}" => objects::write as write_site for Admin,
            write("Site"), trial(), position();
        /// Change keys of a site
        patch "/v1/sites/{site}" => objects::merge as merge_site for Admin, merge(), trial();
        /// Remove a site and its routes
        delete "/v1/sites/{site}" => objects::remove as remove_site for Admin, remove(), trial();
    }

    /// The routes of a site, in the order in which they are tried.
    routes {
        /// List all routes
        get "/v1/sites/{site}/routes" => objects::list as list_routes for Viewer, list();
        /// Get a route
        get "/v1/sites/{site}/routes/{route}" => objects::read as read_route for Viewer, read();
        /// Create or replace a route
        put "/v1/sites/{site}/routes/{route}" => objects::write as write_route for Admin,
            write("Route"), trial(), position();
        /// Change keys of a route
        patch "/v1/sites/{site}/routes/{route}" => objects::merge as merge_route for Admin,
            merge(), trial();
        /// Remove a route
        delete "/v1/sites/{site}/routes/{route}" => objects::remove as remove_route for Admin,
            remove(), trial();
    }

    /// Shard rules, their maps and their handovers.
    shards {
        /// List all shard rules
        get "/v1/shards" => objects::list as list_shards for Viewer, list();
        /// Get a shard rule
        get "/v1/shards/{shard}" => objects::read as read_shard for Viewer, read();
        /// Create or replace a shard rule
        put "/v1/shards/{shard}" => objects::write as write_shard for Admin,
            write("Shard"), position(), force();
        /// Change keys of a shard rule
        patch "/v1/shards/{shard}" => objects::merge as merge_shard for Admin, merge(), force();
        /// Remove a shard rule
        delete "/v1/shards/{shard}" => objects::remove as remove_shard for Admin, remove(), force();
        /// Get the progress of a shard rule's handover
        ///
        /// Changing a rule with handover = "10m" opens a handover window: moved keys go to their
        /// new owner, or to the previous owner if the new one cannot take them.
        get "/v1/shards/{shard}/handover" => handover::show as read_handover for Viewer,
            returns::<state::Handover>("The handover window and this node's counters for it.");
        /// Revert a handover: return keys to their previous owners
        ///
        /// Moves only the keys that are being handed over, and lists up to 100 of them in moves. A
        /// handover that has ended cannot be aborted (404).
        delete "/v1/shards/{shard}/handover" => handover::abort as abort_handover for Admin,
            change(), object("The restored rule.");
        /// List the heaviest keys of each group of a shard rule, over all nodes
        ///
        /// Covers up to a minute. Unless the rule has rebalance = "auto", nodes count its keys only
        /// for ten minutes after a request like this one, and the first request takes a few
        /// seconds.
        get "/v1/shards/{shard}/top" => shard_load::top as shard_top for Viewer,
            query::<shard_load::ShardTopParams>(),
            returns::<state::ShardTop>("The groups and their keys, the highest figure first.");
        /// Propose moves of hot keys, with the load of each group before and after
        ///
        /// Changes nothing. The keys of a rule without a hash over groups cannot be rebalanced
        /// (409).
        get "/v1/shards/{shard}/rebalance" =>
            shard_load::proposal as propose_rebalancing for Viewer,
            errors(&[409]), returns::<state::RebalanceProposal>("Up to 32 moves.");
        /// Plan moves of hot keys by the current load, and make them in one change
        post "/v1/shards/{shard}/rebalance" => shard_load::apply as rebalance for Admin,
            change(), force(), body::<shard_load::RebalanceOrder>(),
            returns::<state::RebalanceProposal>("The moves that were made, if any.");
        /// Replace the hash of a stateful shard rule by a map of the given keys, which can grow
        ///
        /// Each key keeps its group. Requests with any other key get 404 until it has an entry.
        post "/v1/shards/{shard}/convert" => conversion::convert as convert_shard for Admin,
            change(), body::<conversion::ExistingKeys>(),
            tagged::<objects::PathBody>("The rule has a map.");
        /// Get the group to which the map of a shard rule routes a key
        get "/v1/shards/{shard}/map/{key}" => map_entries::show as read_map_entry for Viewer,
            errors(&[400]), object("The entry.");
        /// Route one key to another group; all other entries stay
        ///
        /// In a rule with a hash, this pins the key in hash.moved.
        put "/v1/shards/{shard}/map/{key}" => map_entries::write as write_map_entry for Admin,
            change(), force(), body::<bodies::MapDestination>(), object("The new entry.");
        /// Remove one key from the map of a shard rule
        delete "/v1/shards/{shard}/map/{key}" => map_entries::remove as remove_map_entry for Admin,
            remove(), force();
        /// List the held keys of a stateful shard rule
        get "/v1/shards/{shard}/holds" => holds::list as list_holds for Viewer,
            query::<holds::HoldFilter>(),
            returns::<state::ListedHolds>("The holds, ordered by key.");
        /// Make the requests of a key wait, and respond when no node has one at a backend
        ///
        /// If that is not established within timeout (default 5 s), the hold is removed, and the
        /// response is 409 with the nodes and requests in the way. A transaction holds several
        /// keys by put with the path shards/NAME/holds/KEY.
        put "/v1/shards/{shard}/holds/{key}" => holds::write as hold_key for Admin,
            change(), optional_body::<holds::HoldTerms>(),
            tagged::<state::ConfirmedHold>("The key is held.");
        /// End the hold of a key, and move the key in the same change
        ///
        /// If the hold has ended, nothing moves (409). A transaction takes the same body as the
        /// value of a delete.
        delete "/v1/shards/{shard}/holds/{key}" => holds::remove as release_key for Admin,
            remove(), optional_body::<holds::ReleaseTerms>();
    }

    /// The [[group]] sections of the configuration.
    groups {
        /// List all groups
        get "/v1/groups" => objects::list as list_groups for Viewer, list();
        /// Get a group
        get "/v1/groups/{group}" => objects::read as read_group for Viewer, read();
        /// Create or replace a group
        put "/v1/groups/{group}" => objects::write as write_group for Operator,
            write("Group"), trial(), position();
        /// Change keys of a group
        patch "/v1/groups/{group}" => objects::merge as merge_group for Operator, merge(), trial();
        /// Remove a group and its backends
        delete "/v1/groups/{group}" => objects::remove as remove_group for Admin, remove(), trial();
        /// Change the policy of a group
        put "/v1/groups/{group}/policy" => shortcuts::policy as policy for Admin,
            change(), trial(), body::<bodies::NewPolicy>(), object("Changed.");
    }

    /// The backends of a group, and their states.
    backends {
        /// List all backends
        get "/v1/groups/{group}/backends" => objects::list as list_backends for Viewer, list();
        /// Get a backend
        get "/v1/groups/{group}/backends/{backend}" => objects::read as read_backend for Viewer,
            read();
        /// Create or replace a backend
        ///
        /// The response has `warnings` if it replaces one that has another address.
        put "/v1/groups/{group}/backends/{backend}" => objects::write as write_backend for Operator,
            write("Backend"), trial(), position();
        /// Change keys of a backend
        patch "/v1/groups/{group}/backends/{backend}" =>
            objects::merge as merge_backend for Operator,
            merge(), trial();
        /// Remove a backend
        delete "/v1/groups/{group}/backends/{backend}" =>
            objects::remove as remove_backend for Admin,
            remove(), trial();
        /// Change the weight of a backend
        put "/v1/groups/{group}/backends/{backend}/weight" =>
            shortcuts::weight as weight for Operator,
            change(), trial(), body::<bodies::NewWeight>(), object("Changed.");
        /// Drain a backend: no new clients; requests in flight finish, and sticky clients stay
        /// until a deadline
        ///
        /// A backend can be named by its id or its address. Here, and for idle, maint and ready,
        /// that may also be a discovered address.
        post "/v1/groups/{group}/backends/{backend}/drain" =>
            shortcuts::drain as drain for Operator,
            change(), trial(), optional_body::<bodies::DrainTimes>(), object("Changed.");
        /// Wait until no node has a request or a tunnel at a backend
        ///
        /// The backend must be draining or in maintenance (409). Processes from before an upgrade
        /// count too. After the timeout, the response is 504 and lists the nodes that are busy.
        get "/v1/groups/{group}/backends/{backend}/idle" =>
            idle::wait as wait_until_idle for Operator,
            query::<idle::IdleParams>(), errors(&[409, 503, 504]),
            returns::<state::IdleBackend>("The backend is idle.");
        /// Put a backend into maintenance: it receives no traffic
        post "/v1/groups/{group}/backends/{backend}/maint" =>
            shortcuts::maint as maint for Operator,
            change(), trial(), object("Changed.");
        /// Make a backend ready: it receives traffic. Also ends its ejection on this node
        post "/v1/groups/{group}/backends/{backend}/ready" =>
            shortcuts::ready as ready for Operator,
            change(), trial(), object("Changed.");
        /// Set the state of a backend on this node only, until a restart, even while the store is
        /// unreachable
        ///
        /// In a cluster, a group with the policy failover accepts only ready (409), which then
        /// applies to all nodes of the store.
        put "/v1/groups/{group}/backends/{backend}/node_state" =>
            shortcuts::node_state as node_state for Operator,
            conditions(), body::<bodies::NewNodeState>(), errors(&[409]),
            tagged::<shortcuts::NodeStateBody>("Changed.");
    }

    /// Several changes that are applied together or not at all.
    transaction {
        /// Change several objects in one atomic transaction
        post "/v1/transaction" => transaction::run as transaction for Operator,
            change(), trial(), force(), body::<transaction::Transaction>(), errors(&[404]),
            tagged::<transaction::CommittedPaths>("Committed.");
        /// Show what a transaction would change, without applying it
        post "/v1/plan" => plan::run as plan for Viewer,
            conditions(), trial(), force(), body::<bodies::PlanRequest>(), errors(&[404, 409, 503]),
            returns::<bodies::PlanResponse>("The changes, and how requests would be distributed."),
            etag();
    }

    /// The change that a share of the clients gets before all do.
    trial {
        /// Get the change on trial, or the result of the last one
        get "/v1/trial" => trial::show as read_trial for Viewer,
            errors(&[404]),
            returns::<state::Trial>("The trial, with the requests to this node while it runs.");
        /// End the trial now: all clients get the change
        post "/v1/trial/accept" => trial::accept as accept_trial for Operator,
            change(), returns::<state::Trial>("The trial that has ended.");
        /// End the trial now: all clients get the previous configuration
        post "/v1/trial/revert" => trial::revert as revert_trial for Operator,
            change(), returns::<state::Trial>("The trial that has ended.");
    }

    /// Five calls for programs that manage a simple pool of servers.
    rpc {
        /// Add a server; adding the same server again changes nothing
        post "/v1/rpc/add_server" => rpc::add_server as add_server for Admin,
            change(), trial(), body::<rpc::Added>(), errors(&[404]),
            tagged::<bodies::ServerChange>("Added.");
        /// Remove a server
        post "/v1/rpc/remove_server" => rpc::remove_server as remove_server for Admin,
            change(), trial(), body::<rpc::Named>(), errors(&[404]),
            tagged::<bodies::ServerChange>("Removed.");
        /// Report a server as healthy (external health check)
        post "/v1/rpc/health_check_passed" =>
            rpc::health_check_passed as health_check_passed for Operator,
            change(), body::<rpc::Named>(), errors(&[404]),
            tagged::<bodies::ServerChange>("Recorded.");
        /// Report a server as failed (external health check); it receives no traffic until it is
        /// reported healthy
        post "/v1/rpc/health_check_failed" =>
            rpc::health_check_failed as health_check_failed for Operator,
            change(), body::<rpc::Named>(), errors(&[404]),
            tagged::<bodies::ServerChange>("Recorded.");
        /// Get the server that would be chosen next, without sending a request; needs no parameters
        /// if there is one group
        get "/v1/rpc/get_next_server" =>
            rpc::next_server_by_query as get_next_server_by_query for Viewer,
            query::<rpc::Next>(), errors(&[404, 409, 422]),
            tagged::<rpc::ChosenServer<'_>>("The server.");
        /// Get the server that would be chosen next, without sending a request; needs no body if
        /// there is one group
        post "/v1/rpc/get_next_server" => rpc::next_server as get_next_server for Viewer,
            optional_body::<rpc::Next>(), errors(&[404, 409]),
            tagged::<rpc::ChosenServer<'_>>("The server.");
    }
}
