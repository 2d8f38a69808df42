//! The backends of the demo. Each responds with its name after a fixed time.

use std::fmt::Write as _;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::handler::HandlerWithoutStateExt as _;
use axum::http::StatusCode;
use tokio::net::TcpListener;
use tokio::runtime;
use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::stage::{StageState, StagedIncident};

/// The backend that [`StagedIncident::Sick`] slows down, and its response time then.
pub(super) const SICK_BACKEND: &str = "gamma";
const SICK_DELAY: Duration = Duration::from_millis(600);

/// The group that has a bug, and the path at which it shows.
pub(super) const BUGGY_GROUP: &str = "web-v2";
const BUGGY_PATH: &str = "/cart";

/// Number of requests that a backend of the search works on at a time.
const SEARCH_WORKERS: usize = 3;

/// Each group, its backends, and their response time in milliseconds.
const GROUPS: [(&str, &[&str], u64); 7] = [
    ("web", &["alpha", "beta", SICK_BACKEND], 10),
    (BUGGY_GROUP, &["delta", "epsilon"], 10),
    ("static", &["files-1", "files-2"], 3),
    ("search", &["search-1", "search-2"], 100),
    ("cell-a", &["a1", "a2"], 20),
    ("cell-b", &["b1", "b2"], 20),
    ("cell-c", &["c1", "c2"], 20),
];

#[derive(Clone, Copy)]
pub(super) struct DemoBackend {
    pub(super) name: &'static str,
    pub(super) group: &'static str,
    pub(super) address: SocketAddr,
    delay: Duration,
}

pub(super) fn start(
    runtime: &runtime::Handle,
    state: &Arc<StageState>,
) -> io::Result<Vec<DemoBackend>> {
    let _context = runtime.enter();
    let mut backends = Vec::new();
    for (group, names, millis) in GROUPS {
        for name in names {
            let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
            listener.set_nonblocking(true)?;
            let backend = DemoBackend {
                name,
                group,
                address: listener.local_addr()?,
                delay: Duration::from_millis(millis),
            };
            let state = Arc::clone(state);
            let workers = Arc::new(Semaphore::new(if group == "search" {
                SEARCH_WORKERS
            } else {
                Semaphore::MAX_PERMITS
            }));
            let handler = move |request| async move {
                // Like most applications, it finishes a request even if the client has left.
                let work = tokio::spawn(async move {
                    let _worker = workers.acquire().await;
                    backend
                        .respond(state.has(StagedIncident::Sick), request)
                        .await
                });
                work.await.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
            };
            let server = axum::serve(
                TcpListener::from_std(listener)?,
                handler.into_make_service(),
            );
            runtime.spawn(server.into_future());
            backends.push(backend);
        }
    }
    Ok(backends)
}

/// Returns the group of the backend with this name.
pub(super) fn find_group(backend: &str) -> Option<&'static str> {
    let found = GROUPS.iter().find(|(_, names, _)| names.contains(&backend));
    found.map(|(group, ..)| *group)
}

impl DemoBackend {
    async fn respond(self, has_sickness: bool, request: Request) -> (StatusCode, String) {
        let is_sick = has_sickness && self.name == SICK_BACKEND;
        sleep(if is_sick { SICK_DELAY } else { self.delay }).await;
        let mut text = format!("{}\n", self.name);
        let path = request.uri().path();
        if self.group == BUGGY_GROUP && path == BUGGY_PATH {
            return (StatusCode::INTERNAL_SERVER_ERROR, text);
        }
        if path == "/headers" {
            let _ = writeln!(text, "{} {}", request.method(), request.uri());
            for (name, value) in request.headers() {
                let value = String::from_utf8_lossy(value.as_bytes());
                let _ = writeln!(text, "{name}: {value}");
            }
        }
        (StatusCode::OK, text)
    }
}
